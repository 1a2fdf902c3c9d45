"""Scripts on GPUs: `Run`, and `deferred_init`."""

from __future__ import annotations

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.small_job import flat, global_batch, make_model

import hpctrain
from hpctrain.errors import ModelError
from hpctrain.launch.environment import REHEARSAL
from hpctrain.launch.rehearsal_orders import RehearsalOrders

pytestmark = pytest.mark.on_gpu

QUIET = ("run.curves=false", "run.progress=none")
INPUTS, TARGETS = (tensor[:22] for tensor in global_batch(0))  # the last batch of 3 has one sample


def losses_of(model, inputs, targets):
    return torch.nn.functional.cross_entropy(model(inputs), targets, reduction="none") * (targets + 1)


def script(counted, folder, *settings, noise=0.0):
    """Returns the weights, the sum of all targets, and the counts of each step."""
    with hpctrain.Run("script", *QUIET, *settings, dir=folder) as run:
        model, steps = make_model().to(run.device), []
        model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters(), 0.01), group=run.world)
        state = {"sums": [torch.zeros((), dtype=torch.int64, device=run.device)]}
        run.track(model=model, optimizer=optimizer, state=state)
        assert state["sums"][0].device == run.device
        loader = run.loader([*zip(INPUTS, TARGETS, strict=True)], 3, shuffle=False, pin_memory=True)
        for _ in run.epochs(1):
            for batch in loader:
                with counted() as counts:
                    inputs, targets = (tensor.to(run.device, non_blocking=True) for tensor in batch)
                    optimizer.zero_grad()
                    loss = run.mean(losses_of(model, inputs + noise * torch.randn_like(inputs), targets), targets + 1)
                    loss.backward()
                    optimizer.step()
                    state["sums"][0] += run.sum(targets)
                    run.step(loss=loss, zeros=run.mean(targets == 0), largest=inputs.max(), number=1)
                steps.append(counts)
    hpctrain.close(model)
    return flat(model).cpu(), int(state["sums"][0]), steps


def one_process():
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for inputs, targets in zip(INPUTS.split(3), TARGETS.split(3), strict=True):
        optimizer.zero_grad()
        (losses_of(model, inputs, targets).sum() / (targets + 1).sum()).backward()
        optimizer.step()
    return flat(model), int(TARGETS.sum())


def test_a_script_equals_one_process_and_waits_once_in_a_step(emulator, folder):
    *found, counted = script(emulator.counted, folder)
    torch.testing.assert_close(found, one_process(), rtol=1e-10, atol=1e-12)
    assert counted[5].host_waits == 1, "\n".join(counted[5].waits)
    assert counted[5].bytes_to_host < found[0].nbytes / 4


def test_a_script_moves_between_gpus_and_cpus(counted, folder):
    for name, last in (("cuda", 2), ("cpu", 4), ("cuda", 0)):
        *found, _ = script(counted, folder, f"run.device={name}", f"training.max_steps={last}")
    torch.testing.assert_close(found, one_process(), rtol=1e-10, atol=1e-12)


def test_a_continued_script_has_the_random_numbers_of_its_gpu(counted, folder):
    script(counted, folder / "continued", "training.max_steps=3", noise=1.0)
    whole, continued = (script(counted, folder / name, noise=1.0)[0] for name in ("whole", "continued"))
    assert torch.equal(continued, whole)


def test_the_values_of_means(group, folder):
    with hpctrain.Run("script", *QUIET, dir=folder) as run:
        values = torch.full((group.rank + 1,), float(group.rank), device=run.device)
        assert run.mean(values).item() == pytest.approx(2 * (group.size - 1) / 3)
        assert run.mean(values.sum(), len(values)).item() == run.mean(values).item()
        assert run.mean(values.bfloat16(), values).dtype == torch.float32
        assert run.mean(values, values * 0).item() == 0
        with pytest.raises(ModelError, match="weights that are negative or not finite"):
            run.step(loss=run.mean(values, values - 0.5))


def wide_model():
    torch.manual_seed(3)
    return torch.nn.Sequential(*(torch.nn.Linear(264, 264) for _ in range(4)))


@pytest.mark.parametrize("axis", ["data", "shard", "pipeline", "tensor"])
def test_deferred_weights_come_to_the_gpu_with_the_values_of_the_cpu(group, device, emulator, axis):
    expected, inputs = wide_model(), torch.randn(4, 264)
    with emulator.counted() as counts:
        model = hpctrain.deferred_init(wide_model)
        model = model.cuda() if axis == "data" else model.to(device)
    assert counts.bytes_to_device < expected[0].weight.nbytes
    placements = {"0": hpctrain.column(), "1": hpctrain.row()}
    options = {
        "data": {},
        "shard": {"shard": "parameters"},
        "pipeline": {"pipeline": group.size},
        "tensor": {"tensor": group.size, "placements": placements, "example_inputs": (inputs.to(device),)},
    }
    model, _ = hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=group, **options[axis])
    assert {weights.device for weights in model.parameters()} == {device}
    found = {name: weights.cpu() for name, weights in hpctrain.state_dict(model)["model"].items()}
    hpctrain.close(model)
    assert not any(vars(weights).keys() & {"to", "cuda"} for weights in model.parameters())
    torch.testing.assert_close(found, expected.state_dict(), rtol=0, atol=0)


def test_deferred_weights_cannot_change_their_dtype_on_the_way(group, device):
    model = hpctrain.deferred_init(wide_model).to(device, torch.float64)
    with pytest.raises(ModelError, match="change their dtype in the function"):
        hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=group)


@pytest.mark.slow
def test_replicas_draw_differently_on_their_gpus_and_gather_there(group, folder):
    torch.manual_seed(0)
    with hpctrain.Run("script", *QUIET, dir=folder) as run:
        for _ in run.epochs(1):
            for batch in run.loader(range(8), 8):
                noise = torch.rand(len(batch), device=run.device, requires_grad=True)
                whole = run.gather(noise)
                whole.sum().backward()
    assert whole.device == run.device
    assert len({*whole.tolist()}) == 8
    assert noise.grad.tolist() == [group.size] * len(noise)


@pytest.mark.parametrize(
    ("place", "dropout", "is_told"), [("cuda", 0.5, True), ("cuda", 0, False), ("cpu", 0.5, False)]
)
def test_a_script_is_told_of_dropout_that_cudnn_does_not_resume(group, folder, capfd, place, dropout, is_told):
    with hpctrain.Run("script", *QUIET, f"run.device={place}", dir=folder) as run:
        run.track(model=torch.nn.GRU(2, 2, num_layers=2, dropout=dropout).to(run.device))
        run.step(loss=1.0)
    assert "".join(capfd.readouterr()).count("cuDNN draws the dropout") == (is_told and group.rank == 0)


def test_a_rehearsal_sets_the_generator_of_the_gpu_in_each_step(group, folder, tmp_path, monkeypatch):
    """Only then does torch derive the state of cuDNN's dropout from it."""
    monkeypatch.setenv(REHEARSAL, str(RehearsalOrders(str(tmp_path), steps=9, privacy_key="").write()))
    states = []
    with hpctrain.Run("script", *QUIET, dir=folder) as run:
        run.track(model=torch.nn.Linear(2, 2).to(run.device))
        run.step(loss=1.0)
        with monkeypatch.context() as patch:
            patch.setattr(torch.cuda, "set_rng_state", states.append)
            run.step(loss=1.0)
        assert [state.tolist() for state in states] == [torch.cuda.get_rng_state().tolist()]
