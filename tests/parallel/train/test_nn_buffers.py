"""Buffers, BatchNorm and ties of a user's model of `hpctrain.nn` in jobs, and what is refused."""

from dataclasses import replace

import numpy as np
import pytest
from support.random_nn_models import Transposed
from support.short_run import train

import hpctrain
from hpctrain import ModelError, SettingsError, nn, optim

JOB = ("model.engine=numpy", f"model.factory={__name__}:network", "optimizer.name=momentum")


class Centre(nn.Module):
    """Subtracts a running mean."""

    def __init__(self):
        super().__init__()
        self.mean, self.work_space = np.zeros(6), np.zeros(6)

    def _forward(self, x):
        self.work_space[...], self.last_input = x.mean(0), x
        if self.training:
            self.mean += 0.5 * (self.work_space - self.mean)
        return x - self.mean, None

    def _backward_input(self, gradient, _):
        return gradient, None


class Listed(Centre):
    def named_buffers(self):
        return [("mean", self.mean)]


class Replaced(Listed):
    def _forward(self, x):
        self.mean = self.mean + self.training
        return x, None


class LearnsAlways(Listed):
    def _forward(self, x):
        self.mean += 1
        return x, None


class Caches(Centre):
    """Keeps its input and its noise, and makes a constant at its first pass."""

    random, cache, scales = np.random.default_rng(0), None, None

    def _forward(self, x):
        if self.scales is None:
            self.scales, self.factor = np.linspace(1, 2, 6, dtype=x.dtype), 0.5
        self.cache = {"x": x}
        return x * self.scales * self.factor, None


class Noisy(Caches):
    def _forward(self, x):
        self.noise = self.random.standard_normal(x.shape, x.dtype)
        return x + self.noise, None


class StartsWithNone(Centre):
    def __init__(self):
        super().__init__()
        self.statistics = {"mean": None}

    def _forward(self, x):
        if self.training:
            self.statistics["mean"] = x.mean(0)
        return x - self.statistics["mean"], None


class Sometimes(nn.Sequential):
    """Skips its layers if the first input of the pass is small, as stochastic depth would."""

    def _forward(self, x):
        return super()._forward(x) if x[0, 0] > 0 else (x, None)

    def _backward(self, gradient, saved):
        return gradient if saved is None else super()._backward(gradient, saved)


def network(dtype, seed, middle="BatchNorm"):
    first, square = nn.Linear(np, 64, 6, dtype), nn.Linear(np, 6, 6, dtype)
    made = {
        "BatchNorm": lambda: nn.BatchNorm(np, 6, dtype),
        "Sometimes": lambda: Sometimes([nn.BatchNorm(np, 6, dtype)]),
        "Transposed": lambda: Transposed(square),
    }
    layer = made.get(middle, globals().get(middle))()
    model = nn.Sequential([nn.Flatten(), first, square, nn.Tanh(np), layer, nn.Linear(np, 6, 10, dtype)])
    nn.initialize(model, seed)
    return model


def middle(name):
    return f"model.options={{middle='{name}'}}"


def alone(world, folder, *settings):
    return train(replace(world, group=world.group.alone()), folder / f"alone-{world.group.rank}", *JOB, *settings)


@pytest.mark.parametrize("mesh", ["", "parallel.shard=gradients comm.bucket_bytes=64", "parallel.shard=parameters"])
@pytest.mark.parametrize("batch_size", [13, 3])
def test_batch_norm_on_replicas_equals_one_process(world, tmp_path, mesh, batch_size):
    batch = f"training.batch_size={batch_size}"
    assert train(world, tmp_path, *JOB, batch, *mesh.split()) == pytest.approx(alone(world, tmp_path, batch), rel=1e-8)


@pytest.mark.mpi(min_size=2)
def test_batch_norm_follows_the_setting(world, tmp_path):
    local = train(world, tmp_path / "local", *JOB, "model.sync_batch_norm=false")
    assert local["train_loss"] != pytest.approx(alone(world, tmp_path)["train_loss"], rel=1e-6)
    with pytest.raises(SettingsError, match="BatchNorm would see only"):
        train(world, tmp_path / "few", *JOB, "training.accumulate=2")


@pytest.mark.mpi(min_size=2)
def test_ranks_that_skip_a_batch_norm_do_not_hang(world, tmp_path):
    assert np.isfinite(train(world, tmp_path, *JOB, middle("Sometimes"), "training.max_steps=12")["test_loss"])


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", ["Transposed", "Listed"])
def test_stages_have_held_layers_and_buffers(world, tmp_path, name):
    stages = ["parallel.pipeline=2", "parallel.cut=[3]", "parallel.micro_batches=2"]
    two = world.group.split(color=world.group.rank < 2)
    if world.group.rank < 2:
        found = train(replace(world, group=two, comm=two.comm), tmp_path, *JOB, middle(name), *stages)
        assert found == pytest.approx(alone(world, tmp_path, middle(name), "training.accumulate=2"), rel=1e-9)
    two.close()


@pytest.mark.mpi(min_size=2)
def test_stages_refuse_batch_norm(world, tmp_path):
    with pytest.raises(ModelError, match=r'the layer "4" \(BatchNorm\) would normalise each micro-batch'):
        train(world, tmp_path, *JOB, f"parallel.pipeline={world.group.size}")


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("Centre", r'the layer "4" \(Centre\) changes self.mean in training, and needs that'),
        ("StartsWithNone", "changes self.statistics in training"),
        ("LearnsAlways", 'changes its buffer "mean" in evaluations too'),
        ("Replaced", 'the buffer "4.mean" has been replaced by another array'),
    ],
)
def test_state_that_no_checkpoint_would_have_is_refused(world, tmp_path, name, message):
    with pytest.raises(ModelError, match=message):
        alone(world, tmp_path, middle(name))


@pytest.mark.parametrize("name", ["Caches", "Noisy"])
def test_arrays_that_are_not_learned_need_no_buffer(world, tmp_path, name):
    assert np.isfinite(alone(world, tmp_path, middle(name))["test_loss"])


def test_a_loop_is_warned_of_state_that_no_checkpoint_would_have(group):
    model = nn.Sequential([Centre(), nn.Linear(np, 6, 1, "float64")])
    hpctrain.distribute(model, optim.Sgd(model.named_parameters(), 0.1), group=group.alone())
    with pytest.warns(UserWarning, match="changes self.mean in training"):
        hpctrain.forward_backward(model, lambda y, _: (y.sum(1), np.ones_like(y)), np.ones((2, 6)), np.ones(2))
    hpctrain.close(model)


def test_a_job_calls_its_factory_once(world, tmp_path, monkeypatch):
    calls, initialize = [], nn.initialize
    monkeypatch.setattr(nn, "initialize", lambda *arguments: calls.append(initialize(*arguments)))
    alone(world, tmp_path)
    assert len(calls) == 1


def test_ranks_without_samples_get_the_running_statistics(group):
    model, whole = (nn.Sequential([nn.BatchNorm(np, 3, "float64")]) for _ in range(2))
    model, optimizer = hpctrain.distribute(model, optim.Sgd(model.named_parameters(), 0.1), group=group)
    inputs = np.arange(6.0).reshape(2, 3) ** 2
    whole.forward(inputs)
    own = inputs if group.rank == 0 else inputs[:0]
    hpctrain.forward_backward(model, lambda y, _: (y.sum(1), np.ones_like(y)), own, own)
    optimizer.step()
    for (_, array), (_, expected) in zip(model.named_buffers(), whole.named_buffers(), strict=True):
        np.testing.assert_allclose(array, expected, rtol=1e-12)
    hpctrain.close(model)


@pytest.mark.parametrize("settings", [{}, {"strategy": "local_sgd"}], ids=str)
def test_a_buffer_gets_the_mean_of_the_ranks_that_have_samples(group, settings):
    model = nn.Sequential([Listed(), nn.Linear(np, 6, 1, "float64")])
    model, optimizer = hpctrain.distribute(model, optim.Sgd(model.named_parameters(), 0.1), group=group, **settings)
    has_samples = group.rank < 2
    optimizer.zero_grad()
    inputs = np.full((int(has_samples), 6), 2.0 + 4 * group.rank)
    hpctrain.forward_backward(model, lambda y, _: (y.sum(1), np.ones_like(y)), inputs, inputs)
    optimizer.step()
    state = hpctrain.state_dict(model, optimizer)
    assert state["model"]["0.mean"].tolist() == [min(group.size, 2)] * 6

    state["model"]["0.mean"] = np.arange(6.0)
    hpctrain.load_state_dict(model, optimizer, state)
    hpctrain.close(model)
    assert model.layers[0].mean.tolist() == [*range(6)]


def test_parameters_that_share_memory_are_refused(group):
    encoder, decoder = nn.Linear(np, 4, 3), nn.Linear(np, 3, 4)
    decoder.weight = nn.Parameter(encoder.weight.value.T, encoder.weight.gradient.T)
    model = nn.Sequential([encoder, decoder])
    with pytest.raises(ModelError, match=r'"0.weight" and "1.weight" share memory'):
        hpctrain.distribute(model, optim.Sgd(model.named_parameters(), 0.1), group=group)

    flat = np.zeros(24, "float32")  # views of different elements are no tie
    encoder.weight.value, decoder.weight = flat[:12].reshape(3, 4), nn.Parameter.zeros(np, (4, 3), "float32")
    decoder.weight.value = flat[12:].reshape(4, 3)
    hpctrain.close(hpctrain.distribute(model, optim.Sgd(model.named_parameters(), 0.1), group=group)[0])
