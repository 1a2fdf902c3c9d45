"""With `run.kernels=auto`, a program sees other rounding and nothing else."""

from __future__ import annotations

import random
import subprocess
import sys
from contextlib import contextmanager
from copy import deepcopy

import pytest
import torch
from support.onednn import onednn_calls  # noqa: F401
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from hpctrain.torch_support import internals, kernels, patches, torch_onednn

ROUNDING = 2e-6  # of the largest number; the factors in TF32 or bfloat16 would give 1e-4 and more


@pytest.fixture
def calls(onednn_calls):  # noqa: F811
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    kernels.choose("auto")
    yield onednn_calls
    torch.set_num_threads(threads)


@contextmanager
def torch_alone():
    with kernels.using("torch"):
        yield


def assert_rounded(found, exact, num_terms=1):
    # On some Intel processors, oneDNN adds the terms one after another. Their roundings add up like a random walk.
    rounding = max(ROUNDING, num_terms**0.5 * 2**-24)
    assert (found.double() - exact).abs().max() <= rounding * exact.abs().max()


def matrix(draw, rows, columns):
    kind = draw.choice(["rows", "rows", "rows", "columns", "columns", "offset", "slice", "step", "expanded"])
    return {
        "rows": lambda: torch.randn(rows, columns),
        "columns": lambda: torch.randn(columns, rows).T,
        "offset": lambda: torch.randn(rows * columns + 1)[1:].view(rows, columns),
        "slice": lambda: torch.randn(rows, columns + 3)[:, :columns],
        "step": lambda: torch.randn(2 * columns, rows)[::2].T,
        "expanded": lambda: torch.randn(1, columns).expand(rows, columns),
    }[kind]()


def random_call(draw):
    """A function of tensors, and these tensors."""
    sizes = [draw.choice([96, 127, 256, 300]), draw.choice([128, 333, 512])]
    sizes.insert(draw.randrange(2), draw.choice([0, 1, 7, 31, 64, 200, 512, 513, 1024, 1100, 2600]))
    rows, terms, columns = sizes
    a, b = matrix(draw, rows, terms), matrix(draw, terms, columns)
    factors = draw.choice([{}, {}, {}, {"alpha": 1.0, "beta": 1}, {"alpha": 0.5}, {"beta": -2}, {"alpha": 0}])
    biases = torch.randn(columns), torch.randn(2 * columns)[::2], torch.randn(rows, 1), torch.randn(())
    bias = draw.choice([*biases, matrix(draw, rows, columns)])
    out = draw.choice([torch.randn(rows, columns), torch.randn(rows, columns), torch.randn(columns, rows).T])
    return draw.choice(
        [
            (torch.mm, a, b),
            (lambda a, b, out: torch.mm(a, b, out=out), a, b, out),
            (lambda *tensors: torch.addmm(*tensors, **factors), bias, a, b),
            (lambda bias, a, b, out: torch.addmm(bias, a, b, **factors, out=out), bias, a, b, out),
            (lambda out, a, b: torch.addmm(out, a, b, **factors, out=out), out, a, b),
            (lambda out, a, b: out.addmm_(a, b, **factors), out, a, b),
            (torch.bmm, a[None], b[None]),
            (lambda a, b, out: torch.bmm(a, b, out=out), a[None], b[None], out[None]),
        ]
    )


def facts(result):
    storage = result.untyped_storage().nbytes(), result.storage_offset(), result._base is None
    return result.shape, result.stride(), result.dtype, storage, result._version


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("limits", [{}, {"_TEMPORARY": 1}, {"_LONG": 100, "_TERMS_OF_LONG": 70}], ids=str)
def test_any_shapes_strides_and_factors_give_the_result_of_float64_or_the_bits_of_torch(calls, monkeypatch, limits):
    for name, limit in limits.items():
        monkeypatch.setattr(torch_onednn, name, limit)
    draw, num_by_onednn = random.Random(0), 0
    for _ in range(300):
        call, *tensors = random_call(draw)
        exact = call(*(tensor.double() for tensor in tensors))
        with torch_alone():
            expected = call(*deepcopy(tensors))  # unlike clone, this keeps all strides and offsets
        calls.clear()
        found = call(*deepcopy(tensors))
        assert facts(found) == facts(expected)
        if calls:
            num_by_onednn += 1
            assert_rounded(found, exact, max(num_terms for _, num_terms, _ in calls))
        else:
            assert torch.equal(found, expected)  # torch's own rounding can exceed ROUNDING on Intel's processors
    assert num_by_onednn > 40


@pytest.mark.parametrize("rows", [256, 700])
def test_gradients_of_the_first_and_second_order_are_those_of_float64(calls, rows):
    def gradients(model, x):
        x = x.clone().requires_grad_()
        outputs = torch.einsum("bi,io->bo", model[:2](x), model[2].weight.T)
        (slope,) = torch.autograd.grad(outputs.square().sum(), x, create_graph=True)
        return torch.autograd.grad(slope.square().sum(), [x, *model.parameters()])

    model, x = nn.Sequential(nn.Linear(200, 256), nn.Tanh(), nn.Linear(256, 128, bias=False)), torch.randn(rows, 200)
    found = gradients(model, x)
    assert len(calls) >= 10
    for gradient, exact in zip(found, gradients(model.double(), x.double()), strict=True):
        assert_rounded(gradient, exact)


def test_padding_spreads_no_infinity(calls):
    a, b = torch.randn(600, 256), torch.randn(600, 256)
    a[599, 3], b[5, 7] = torch.inf, torch.nan
    found = [a.T @ b, a @ b[:256], torch.addmm(torch.full((256,), torch.nan), a, b[256:512], beta=0)]
    assert calls
    with torch_alone():
        expected = [a.T @ b, a @ b[:256], a @ b[256:512]]
    torch.testing.assert_close(found, expected, equal_nan=True, rtol=0, atol=1e-3)


@pytest.mark.parametrize(
    "call",
    [
        lambda x: x @ x[:200],
        lambda x: torch.mm(x, x.double()),
        lambda x: torch.mm(x, x[0]),
        lambda x: torch.mm(x, x[0, 0]),
        lambda x: torch.mm(x[None], x),
        lambda x: torch.mm(x, x, out=x.double()),
        lambda x: torch.addmm(x[0, :5], x, x),
        lambda x: torch.addmm(x[0].double(), x, x),
        lambda x: torch.addmm(x[0], x, x, alpha=1j),
        lambda x: x[0].addmm_(x, x),
        lambda x: torch.bmm(x[None], x.expand(2, -1, -1)),
        lambda x: torch.bmm(x, x),
    ],
)
def test_wrong_arguments_get_the_error_of_torch(calls, call):
    x = torch.randn(256, 256)
    with pytest.raises((RuntimeError, IndexError)) as found:
        call(x)
    with torch_alone(), pytest.raises(found.type) as expected:
        call(x)
    assert str(found.value) == str(expected.value)


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.int32, torch.complex64])
def test_other_dtypes_keep_their_bits(calls, dtype):
    x = (3 * torch.randn(192, 192)).to(dtype)
    found = x @ x.mH
    with torch_alone():
        assert torch.equal(found, x @ x.mH)
    assert not calls


def test_subclasses_and_modes_see_only_the_calls_of_the_program(calls):
    seen = []

    class Watched(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function, types, args=(), kwargs=None):
            seen.append(function)
            return super().__torch_function__(function, types, args, kwargs)

    class Functions(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            seen.append(function)
            return function(*args, **(kwargs or {}))

    class Operators(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            seen.append(function)
            return function(*args, **(kwargs or {}))

    def program():
        seen.clear()
        weight = torch.randn(256, 256, requires_grad=True)
        loss = (torch.randn(600, 256).as_subclass(Watched) @ weight).square().sum().as_subclass(torch.Tensor)
        loss.backward()
        with Functions(), Operators():
            (weight @ weight).square().sum().backward()
        return [*map(str, seen)]

    found = program()
    assert len(calls) == 7
    with torch_alone():
        assert found == program()


def test_methods_of_a_subclass_are_not_called(calls):
    class Odd(torch.Tensor):
        __torch_function__ = torch._C._disabled_torch_function_impl
        __len__ = __getitem__ = numel = size = dim = T = None

    x, out = torch.randn(300, 300), torch.zeros(300, 300).as_subclass(Odd)
    odd, exact = x.as_subclass(Odd), x.double() @ x.double()
    assert_rounded(torch.mm(odd, odd), exact)
    assert torch.mm(odd, odd, out=out) is out
    assert out.addmm_(odd, odd) is out
    assert_rounded(out.as_subclass(torch.Tensor), 2 * exact)
    assert len(calls) == 3


def test_the_bias_may_be_the_memory_of_out(calls):
    x, memory = torch.ones(256, 256), torch.full((256, 256), 1000.0).numpy()
    torch.addmm(torch.from_numpy(memory), x, x, out=torch.from_numpy(memory))
    assert calls
    assert (memory == 1256).all()


def test_the_pieces_of_a_large_layer_need_little_memory(calls):
    layer = nn.Linear(96, 20_000)
    layer(torch.ones(1100, 96, requires_grad=True)).square().sum().backward()
    assert calls
    assert max(rows * max(terms, columns) for rows, terms, columns in calls) <= torch_onednn._TEMPORARY


def test_the_weights_of_a_vocabulary_are_read_once_in_each_product(calls):
    layer = nn.Linear(96, 20_000).requires_grad_(False)
    layer(torch.ones(508, 96, requires_grad=True)).square().sum().backward()
    assert sum(terms * columns for _, terms, columns in calls) == 2 * layer.weight.numel()


OWN_KERNEL = """
import torch
from hpctrain.torch_support import kernels

kernels.is_onednn_faster = kernels._can_register
x, calls = torch.ones(512, 512), []

def register_own():
    before = torch.library.get_kernel("aten::mm", "CPU")
    library = torch.library.Library("aten", "IMPL")
    library.impl("mm", lambda *given: calls.append(1) or before.call_boxed(*given), "CPU", with_keyset=True)
    return library

library = register_own()
with kernels.using("auto"):
    assert not kernels.uses_onednn()
    x @ x
    assert len(calls) == 1
    del library
    x @ x
with kernels.using("auto"):
    assert kernels.uses_onednn()
    library = register_own()
with torch.profiler.profile() as profile:
    assert (x @ x)[0, 0] == 512
assert len(calls) == 2
assert not any(event.name.startswith("mkldnn::") for event in profile.events())
"""


@pytest.mark.outside_core
def test_a_program_keeps_its_own_kernel():
    done = subprocess.run([sys.executable, "-c", OWN_KERNEL], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr


def test_an_inner_run_leaves_the_choice_of_the_outer_one(onednn_calls):  # noqa: F811
    with kernels.using("auto"):
        kernels.add_model(nn.Linear(2, 2).parameters())
        with kernels.using("auto"):
            kernels.add_model(nn.Linear(96, 96).parameters())
            assert kernels.uses_onednn()
        kernels.choose("auto")
        assert not kernels.uses_onednn()
    assert kernels.uses_onednn()


def test_transforms_autocast_and_inference_mode_work(calls):
    layer, x = nn.Linear(256, 256), torch.randn(4, 150, 256)
    exact = nn.functional.linear(x.double(), layer.weight.double(), layer.bias.double())
    with torch.inference_mode():
        assert_rounded(layer(x), exact)
    assert_rounded(torch.vmap(layer)(x), exact)
    assert_rounded(torch.func.jvp(layer, (x,), (x,))[1], exact - layer.bias)
    assert len(calls) >= 6
    with torch.autocast("cpu"):
        assert layer(x).dtype is torch.bfloat16


def test_the_compiler_does_not_trace_the_kernels(calls):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    def program(x):
        torch._dynamo.graph_break()
        return torch.compiler.disable(lambda x: x @ x, recursive=False)(x)

    x = torch.randn(256, 256)
    assert_rounded(torch.compile(program, backend=backend)(x), x.double() @ x.double())
    assert (calls, graphs) == ([(256, 256, 256)], [])


def test_small_products_and_those_without_mkldnn_stay_with_torch(calls):
    torch.randn(64, 128) @ torch.randn(128, 128)
    torch.randn(4096, 64) @ torch.randn(64, 512)
    torch.randn(1, 2048) @ torch.randn(2048, 2048)
    with torch.backends.mkldnn.flags(enabled=False, allow_tf32=None):
        torch.randn(256, 256) @ torch.randn(256, 256)
    assert not calls


def test_batches_of_any_size_need_few_shapes(calls):
    layer = nn.Linear(256, 256)
    for rows in range(1, 5000, 41):
        layer(torch.ones(rows, 256, requires_grad=True)).square().sum().backward()
    assert len(calls) > 500
    assert len({*calls}) <= 3 * 10
    assert not kernels.has_run_out_of_shapes()


@pytest.mark.parametrize("is_reproducible", [False, True])
def test_the_number_of_shapes_is_limited_unless_bits_matter_more(calls, monkeypatch, is_reproducible):
    monkeypatch.setattr(kernels, "_MOST_SHAPES", 5)
    with kernels.using("auto", is_reproducible=is_reproducible):
        for columns in range(300, 308):
            bias, a, b = torch.randn(columns), torch.randn(256, 128), torch.randn(128, columns)
            assert_rounded(torch.addmm(bias, a, b), torch.addmm(bias.double(), a.double(), b.double()))
        assert len(calls) == (8 if is_reproducible else 5)
        assert kernels.has_run_out_of_shapes() != is_reproducible


def test_the_kernels_stay_only_for_wide_float32_models_and_until_the_run_ends(onednn_calls):  # noqa: F811
    x = torch.randn(256, 256)
    with kernels.using("auto"):
        for model, is_used in (
            (nn.Linear(64, 512), False),
            (nn.Linear(96, 96).double(), False),
            (nn.Linear(96, 96), True),
        ):
            kernels.add_model(model.parameters())
            x @ x
            assert bool(onednn_calls) == (patches.MATRIX_PRODUCTS in patches.applied()) == is_used
        kernels.add_model(nn.Linear(2, 2).parameters())
        assert kernels.uses_onednn()
    onednn_calls.clear()
    x @ x
    assert not onednn_calls
    assert ".py" not in torch._C._dispatch_dump("aten::mm").split("CPU:")[1].splitlines()[0]


def test_advice_is_given_once_and_only_if_the_user_has_not_chosen(onednn_calls):  # noqa: F811
    wide = [*nn.Linear(512, 512).parameters()]
    with kernels.using("torch"):
        assert not kernels.take_advice(wide)
    assert not kernels.take_advice(nn.Linear(8, 2**16).parameters())
    assert not kernels.take_advice(nn.Linear(128, 128).parameters())
    assert not kernels.take_advice(nn.LazyLinear(4096).parameters())
    assert [note.id for note in kernels.take_advice(wide)] == ["faster-kernels"]
    assert not kernels.take_advice(wide)


@pytest.mark.parametrize(
    ("vendor", "capability", "has_name", "is_faster"),
    [
        ("AuthenticAMD", "AVX512", True, True),
        ("AuthenticAMD", "AVX2", True, False),
        ("GenuineIntel", "AVX512", True, False),
        ("AuthenticAMD", "AVX512", False, False),
    ],
)
def test_the_processor_decides(tmp_path, monkeypatch, vendor, capability, has_name, is_faster):
    (tmp_path / "cpuinfo").write_text(f"vendor_id\t: {vendor}\n")
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: capability)
    monkeypatch.setattr(torch.backends.mkl, "is_available", lambda: True)
    monkeypatch.setattr(internals, "has", lambda _: has_name)
    assert kernels.is_onednn_faster(tmp_path / "cpuinfo") == is_faster


SCRIPT = """
import sys
import hpctrain
from hpctrain.torch_support import kernels

kernels.is_onednn_faster = kernels._can_register
hpctrain.init(kernels="auto")
assert "torch" not in sys.modules
import torch

def is_by_onednn():
    with torch.profiler.profile() as profile:
        torch.ones(512, 512) @ torch.ones(512, 512)
    return any(event.name.startswith("mkldnn::") for event in profile.events())

assert is_by_onednn()
hpctrain.init(kernels="torch")
assert not is_by_onednn()
hpctrain.init(kernels="auto")
"""


def test_a_script_may_choose_before_it_imports_torch_and_gets_no_warning():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert "overrid" not in done.stderr.lower()
