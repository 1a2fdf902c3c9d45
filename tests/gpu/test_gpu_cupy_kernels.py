"""Each fused kernel has the results of its NumPy formula, also for empty, odd, strided and non-finite arrays."""

import gc
import re
import sys
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest

from hpctrain.arrays.fused import Elementwise, Reduction
from hpctrain.arrays.long_sums import sum_over
from hpctrain.nn.activation import GELU, ReLU, Sigmoid, Tanh
from hpctrain.nn.attention import CausalAttention
from hpctrain.nn.conv import Conv2d
from hpctrain.nn.dropout import Dropout, MaskingNoise, key_dropout
from hpctrain.nn.embedding import Embedding
from hpctrain.nn.image_norm import ImageNorm, image_mean
from hpctrain.nn.layer_norm import LayerNorm, sums_for_weights
from hpctrain.nn.linear import Linear
from hpctrain.nn.loss import cross_entropy
from hpctrain.nn.module import Parameter
from hpctrain.nn.pool import MaxPool2d
from hpctrain.nn.residual import Residual
from hpctrain.optim.adagrad import Adagrad
from hpctrain.optim.adam import Adam, AdamW
from hpctrain.optim.rmsprop import RmsProp
from hpctrain.optim.sgd import Momentum, Nesterov, Sgd

pytestmark = [pytest.mark.gpu, pytest.mark.no_stand_in]

IMAGE, SEQUENCE = (3, 7, 5), (5, 24)
LAYERS = {
    **{kind.__name__: (lambda xp, dtype, kind=kind: kind(xp), IMAGE) for kind in (ReLU, Tanh, Sigmoid, GELU)},
    "LayerNorm": (lambda xp, dtype: LayerNorm(xp, 24, dtype), SEQUENCE),
    "ImageNorm": (lambda xp, dtype: ImageNorm(xp, 3, image_mean(3, 7), dtype), IMAGE),
    "attention": (lambda xp, dtype: CausalAttention(xp, 2), SEQUENCE),
    "Dropout": (lambda xp, dtype: Dropout(xp, 0.3, seed=2**40 + 1, name="a"), IMAGE),
    "MaskingNoise": (lambda xp, dtype: MaskingNoise(xp, 0.6, seed=1, name="b"), IMAGE),
    "Conv2d": (lambda xp, dtype: Conv2d(xp, 3, 2, 3, padding=1, dtype=dtype), IMAGE),
    "strided Conv2d": (lambda xp, dtype: Conv2d(xp, 3, 2, 3, stride=3, padding=(2, 0), dtype=dtype), IMAGE),
    "MaxPool2d": (lambda xp, dtype: MaxPool2d(xp, 2), IMAGE),
    "wide MaxPool2d": (lambda xp, dtype: MaxPool2d(xp, 3), IMAGE),
    "Residual": (lambda xp, dtype: Residual({"0": ReLU(xp)}), IMAGE),
}
KINDS = ("plain", "empty", "samples last", "strided", "ties", "not finite")
DTYPES = ("float32", "float64")


def numbers(xp, kind, shape, dtype, seed=0):
    draw = np.random.default_rng(seed)
    values = draw.normal(size=shape).astype(dtype)
    if kind == "ties":
        values = values.round()
    if kind == "not finite":  # in different samples, so that one does not hide the other
        for sample, value in zip(values.reshape(len(values), -1), (np.nan, np.inf, -np.inf), strict=False):
            sample[draw.integers(len(sample))] = value
    if kind == "samples last":
        return xp.moveaxis(xp.asarray(np.ascontiguousarray(np.moveaxis(values, 0, -1))), -1, 0)
    if kind == "strided":
        return xp.asarray(np.repeat(values[::-1], 2, axis=-1))[::-1, ..., ::2]
    return xp.asarray(values)


def check(cupy, compute, dtype, label):
    with np.errstate(all="ignore"):
        expected, found = compute(np), compute(cupy)
    tolerance = 200 * np.finfo(dtype).eps
    for wanted, its in zip(expected, found, strict=True):
        np.testing.assert_allclose(cupy.asnumpy(its), wanted, tolerance, tolerance, err_msg=label, strict=True)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", LAYERS)
def test_a_layer(cupy_library, name, dtype):
    make, sample = LAYERS[name]

    def compute(xp):
        layer, samples = make(xp, dtype), 0 if kind == "empty" else 5
        parameters = [parameter for _, parameter in layer.named_parameters()]
        for seed, parameter in enumerate(parameters):
            parameter.value[...] = numbers(xp, "plain", parameter.value.shape, dtype, seed + 2)
        key_dropout(layer, 3, np.arange(samples) * 2**31)
        output = layer.forward(numbers(xp, kind, (samples, *sample), dtype))
        before = layer.backward(numbers(xp, kind, output.shape, dtype, seed=1))
        if kind == "samples last" and sample is IMAGE and "Drop" not in name and "Noise" not in name:
            assert output.strides[0] == before.strides[0] == output.itemsize
        return output, before, *(parameter.gradient for parameter in parameters)

    for kind in KINDS:
        check(cupy_library.cupy, compute, dtype, kind)


@pytest.mark.parametrize(
    ("shape", "axes"),
    [((16411, 3), (0,)), ((3, 521, 2), (1,)), ((5, 3, 19, 11), (1, 2, 3)), ((5, 3, 19, 11), (0, 2, 3)), ((5, 3), ())],
)
def test_long_sums_have_every_term_once(cupy_library, shape, axes):
    def compute(xp):
        x, other = (numbers(xp, kind, shape, "float32", seed) for seed in range(2))
        for array in x, other:
            array[...] = xp.rint(array * 4)  # sums of integers are exact in any order
        if kind == "empty":
            x, other = x[:0], other[:0]
        return sum_over(x, axes), *sums_for_weights(x, other, axes)

    for kind in KINDS:
        check(cupy_library.cupy, compute, "float32", kind)


@pytest.mark.parametrize(
    ("make", "kind", "shape"),
    [
        (LAYERS["ImageNorm"][0], "samples last", (16, 3, 61, 67)),
        (LAYERS["Conv2d"][0], "samples last", (16, 3, 61, 67)),
        (LAYERS["LayerNorm"][0], "plain", (1, 8191, 24)),
        (lambda xp, dtype: Linear(xp, 24, 32, dtype), "plain", (8191, 24)),
    ],
)
def test_a_pass_uses_many_blocks_and_repeats_its_bits(cupy_library, make, kind, shape):
    def gradients():
        layer = make(cupy, "float32")
        output = layer.forward(numbers(cupy, kind, shape, "float32"))
        layer.backward(numbers(cupy, kind, output.shape, "float32", seed=1))
        return [parameter.gradient.tolist() for _, parameter in layer.named_parameters()]

    cupy, counts = cupy_library.cupy, sys.modules.get("cupy_on_host.counts")  # a GPU does not count
    if counts:
        counts.BLOCK_BYTES.clear()
    assert gradients() == gradients()
    if counts:
        assert 0 < max(counts.BLOCK_BYTES.values()) <= 2**16, counts.BLOCK_BYTES


@pytest.mark.parametrize("name", ["strided Conv2d", "MaxPool2d", "ImageNorm"])
def test_other_numbers_of_samples_compile_nothing(cupy_library, monkeypatch, name):
    def train(samples):
        output = layer.forward(numbers(cupy, "samples last", (samples, *IMAGE), "float32"))
        layer.backward(output)

    cupy = cupy_library.cupy
    layer = LAYERS[name][0](cupy, "float32")
    train(5)
    compile_module = Mock(wraps=cupy.cuda.compiler._compile_module_with_cache)
    monkeypatch.setattr(cupy.cuda.compiler, "_compile_module_with_cache", compile_module)
    for samples in range(6, 20):
        train(samples)
    assert compile_module.call_count == 0


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("smoothing", [0, 0.2])
def test_cross_entropy(cupy_library, smoothing, dtype):
    def compute(rows, scale, xp):
        logits = numbers(xp, kind, (0 if kind == "empty" else 5, 3, 7), dtype)[rows] * scale
        targets = xp.asarray(np.random.default_rng(1).integers(-1, 7, logits.shape[:2]))
        loss, gradient, correct = cross_entropy(xp, logits, targets, smoothing)
        return np.float64(loss if np.isfinite(loss) else np.nan), gradient, np.float64(correct)

    others = ("not finite", slice(2, 5), 1), ("plain", ..., 1e30)  # a class that is masked by -inf; huge logits
    for kind, rows, scale in [*((kind, ..., 1) for kind in KINDS), *others]:
        check(cupy_library.cupy, partial(compute, rows, scale), dtype, kind)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("num_tokens", [5, 600])
def test_an_embedding(cupy_library, num_tokens, dtype):
    def compute(xp):
        layer, samples = Embedding(xp, num_tokens, 3, dtype), 0 if kind == "empty" else 5
        tokens = np.random.default_rng(1).choice([0, 1, 3, num_tokens - 1], (samples, 7))
        output = layer.forward(xp.asarray(tokens))
        for seed in range(2):
            layer.backward(numbers(xp, kind, output.shape, dtype, seed))
        return (layer.weight.gradient,)

    for kind in KINDS[:-1]:
        check(cupy_library.cupy, compute, dtype, kind)


@pytest.mark.parametrize("is_weighted", [False, True])
def test_a_class_that_there_is_not_gives_no_number(cupy_library, is_weighted):
    cupy = cupy_library.cupy
    weights = cupy.ones(3, "float32") if is_weighted else None
    loss, gradient, _ = cross_entropy(cupy, cupy.ones((2, 3), "float32"), cupy.asarray([0, 3]), weights=weights)
    assert np.isnan(loss)
    assert np.isnan(gradient.get()).tolist() == [[False] * 3, [True] * 3]


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("optimizer", [Sgd, Momentum, Nesterov, Adam, AdamW, RmsProp, Adagrad])
def test_an_optimizer_changes_only_its_parts_of_a_flat_buffer(cupy_library, optimizer, dtype):
    parts = {"a": slice(0, 7), "b": slice(7, 7), "c": slice(7, 20), "slow": slice(20, 23), "d": slice(24, 40)}

    def compute(xp):
        values, gradients = numbers(xp, "plain", (41,), dtype), xp.zeros(41, dtype)
        named = [(name, Parameter(values[part], gradients[part])) for name, part in parts.items()]
        stepping = optimizer(named, 0.1, weight_decay=0.01)
        stepping.lr_factors["slow"] = 0.5
        states = [xp.zeros(41, dtype) for _ in stepping.slots]
        for slot, state in zip(stepping.slots, states, strict=True):
            for name, part in parts.items():
                stepping.move_state(f"{name}.{slot}", lambda _, view=state[part]: view)
        for step in range(3):
            gradients[...] = numbers(xp, kind, (41,), dtype, step)
            stepping.step()
        stepping.zero_grad()
        return values, gradients, *states

    for kind in ("plain", "not finite"):
        check(cupy_library.cupy, compute, dtype, kind)


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_learning_rate_may_be_on_the_gpu(cupy_library, dtype):
    cupy = cupy_library.cupy
    parameter = Parameter(cupy.ones(3, "float32"), cupy.ones(3, "float32"))
    AdamW([("a", parameter)], cupy.asarray(0.25, dtype)).step()
    assert parameter.value.get() == pytest.approx([0.75] * 3)


def test_the_ids_of_dropout_may_be_a_list_or_on_the_gpu(cupy_library):
    def dropped(xp, ids):
        layer = Dropout(xp, 0.5, seed=1, name="a")
        key_dropout(layer, 0, ids)
        return layer.forward(xp.ones((2, 16), "float32")).tolist()

    cupy, expected = cupy_library.cupy, dropped(np, np.array([3, 4]))
    assert dropped(np, [3, 4]) == dropped(cupy, [3, 4]) == dropped(cupy, cupy.asarray([3, 4])) == expected


def test_other_dtypes_get_the_formula(cupy_library):
    cupy = cupy_library.cupy
    layer = ReLU(cupy)
    layer.forward(cupy.ones(3, "float32"))
    assert layer.backward(cupy.ones(3, "float64")).dtype == "float64"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("architecture", ["sm_80", "sm_90"])
def test_every_kernel_was_tested_and_compiles_for_gpus(cupy_library, request, architecture):
    """It comes last, and needs the tests above. A real GPU has compiled the kernels for itself."""
    gc.unfreeze()
    kernels = [its for its in gc.get_objects() if type(its) in (Elementwise, Reduction)]
    assert len(kernels) > 30
    assert not [its.name for its in kernels if not (vars(its).get("_kernels") or vars(its).get("_kernel"))]
    if compiler := sys.modules.get("cupy_on_host.compiler"):
        from cupy_on_host.nvrtc import assembly_of

        by_name = {}  # the sources of a kernel differ in dimensions and dtype
        for source in sorted(compiler.SOURCES):
            if name := re.search(r"void (hpctrain_\w+)", source):
                by_name[name[1], "typedef double T;" in source] = source
        for (name, _), source in by_name.items():
            divisions = re.findall(r"\b(?:div|rem)\.[su]\d+", assembly_of(source, architecture))
            # Only CuPy's indexers divide by a variable: once for each axis but the first.
            assert len(divisions) <= sum(max(int(axes) - 1, 0) for axes in re.findall(r"CIndexer<(\d)", source)), name
            if name in ("hpctrain_patches", "hpctrain_max_pool", "hpctrain_max_pool_backward"):
                assert divisions == ["div.u32"]  # by the number of samples
