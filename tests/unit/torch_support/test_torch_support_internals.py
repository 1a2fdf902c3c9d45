"""A missing private name of torch refuses the features that need it, and leaves plain replicas their weights."""

import sys
import warnings
from dataclasses import replace

import pytest
import torch

import hpctrain
from hpctrain.collectives.device.torch_backend import nccl_group_class
from hpctrain.comm.solo import Solo
from hpctrain.errors import EnvironmentProblem
from hpctrain.torch_support import internals, patches, torch_layer_kinds, torch_probes

NOT_IN_EVERY_VERSION = {"swap_data_ptr", "functorch_config", "attach_flight_recorder", "nccl_group", "nccl2_group"}


def forget():
    internals.take_notes()
    for name in internals.NAMES:
        vars(internals).pop(name, None)
    for function in (internals._look_up, internals.has, internals.require, internals.note_missing):
        function.cache_clear()


def undo(patch):
    for call in patches._applied.pop(patch, ()):
        call()


@pytest.fixture
def lose(monkeypatch, usual_weights):
    """Names that files bind when they are imported are lost only in tests/system/test_lost_names.py."""

    def lose(name):
        forget()
        monkeypatch.setattr(torch, "__version__", type(torch.__version__)("2.99.0"))
        entry = internals.NAMES[name]
        monkeypatch.setitem(internals.NAMES, name, replace(entry, path=f"{entry.path}_renamed"))

    undo(patches.ASSIGNMENTS)  # of earlier tests; a torch without its name would never have got it
    yield lose
    undo(patches.BACKWARD)
    forget()


def trained(**settings):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=hpctrain.Group(Solo()), **settings)
    kept = []
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.randn(4, 3)).square().sum().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        kept.append(model.weight.grad)
        optimizer.step()
    return [tensor.tolist() for tensor in (*model.parameters(), *kept)]


@pytest.fixture(scope="module")
def usual_weights():
    return [trained(), trained(read_gradients=False)]


def test_this_torch_has_every_name():
    assert {name for name in internals.NAMES if not internals.has(name)} <= NOT_IN_EVERY_VERSION


def test_a_torch_with_nccl_has_a_process_group_for_it():
    assert (internals.has("nccl_group") or internals.has("nccl2_group")) == torch.distributed.is_nccl_available()


def test_the_newer_class_of_nccl_replaces_a_missing_one(monkeypatch, request):
    request.addfinalizer(forget)

    def chosen(older, newer):
        forget()
        monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", older, raising=False)
        monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL2", newer, raising=False)
        return nccl_group_class()

    class Older:
        get_error = None

        class Options:
            _timeout = global_ranks_in_group = group_name = None

    class Newer(Older):
        pass

    assert chosen(Older, Newer) is Older
    assert chosen(None, Newer) is Newer
    with pytest.raises(EnvironmentProblem, match="no ProcessGroupNCCL or ProcessGroupNCCL2"):
        chosen(None, object)


@pytest.mark.parametrize("name", internals.NAMES)
def test_a_lost_name_refuses_only_its_features(name, lose, usual_weights):
    lose(name)
    needed_by = internals.NAMES[name].needed_by
    for feature in needed_by:
        with pytest.raises(
            EnvironmentProblem, match=rf"^{feature} is not .*torch 2\.99\.0.* tested with torch 2\.8 to"
        ):
            internals.require(feature)
    with warnings.catch_warnings(record=True) as notes:
        warnings.simplefilter("always")
        assert [trained(), trained(read_gradients=False)] == usual_weights
    assert sum("_renamed" in str(note.message) for note in notes) <= 1


@pytest.mark.filterwarnings("ignore:.*_renamed")
def test_without_callbacks_of_the_engine_a_failed_pass_is_still_discarded(lose):
    lose("queue_callback")
    unwrapped, model = torch.autograd.backward, torch.nn.Linear(1, 1, bias=False)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=hpctrain.Group(Solo()))
    failing = torch.ones(1, requires_grad=True) * 5
    failing.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        model(failing).backward()
    model(torch.ones(1)).backward()
    assert model.weight.grad.item() == 1
    with pytest.raises(EnvironmentProblem, match=r"call loss\.backward"):
        unwrapped(model(torch.ones(1)))


def test_replicas_do_not_need_the_tables_of_the_compiler(monkeypatch, usual_weights):
    monkeypatch.setattr(patches, "applied", list)
    monkeypatch.setattr(internals, "compiler_handlers", lambda: torch._C._a_name_that_is_gone)
    assert trained(read_gradients=False) == usual_weights[1]


def test_a_substitute_comes_with_a_note(lose):
    lose("storage_use_count")
    with pytest.warns(UserWarning, match="torch 2.99.0 .* gradients are copied more often"):
        trained()


def test_a_feature_is_refused_before_the_model_changes(lose):
    lose("make_wrapper_subclass")
    model = torch.nn.Linear(2, 2)
    address = model.weight.data_ptr()
    with pytest.raises(EnvironmentProblem, match="shard=parameters is not available"):
        hpctrain.distribute(
            model, torch.optim.SGD(model.parameters()), group=hpctrain.Group(Solo()), shard="parameters"
        )
    assert model.weight.data_ptr() == address


def test_deferred_init_falls_back_to_the_whole_model(lose):
    lose("swap_tensor_impl")
    assert hpctrain.deferred_init(torch.nn.Linear, 512, 512).weight.is_cpu


def test_a_name_is_stored_as_it_is():
    assert internals.reference_count is vars(internals)["reference_count"] is sys.getrefcount


@pytest.mark.parametrize("probe", [entry.probe for entry in internals.NAMES.values() if entry.probe])
def test_a_probe_notices_a_function_that_sees_nothing(probe):
    state = torch.get_rng_state()
    assert not torch_probes.passes(getattr(torch_probes, probe), lambda *_: False)
    assert torch.equal(torch.get_rng_state(), state)


def test_the_families_of_layers_are_those_of_torch():
    names = [getattr(torch_layer_kinds, name).__name__ for name in torch_layer_kinds.__all__]
    assert names == ["_BatchNorm", "_ConvNd", "_DropoutNd", "_NormBase"]
