"""How often ranks wait for each other in a step, and that they still notice what they did with more waits."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from support.several_nodes import NodesOfOne, SeveralNodes
from support.step_collectives import small_collectives
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

import hpctrain
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.job.sections.parallel import AXES
from hpctrain.run import lifecycle
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of
from hpctrain.train.trainer import Trainer
from scripts.step_collectives import COUNTS

pytestmark = pytest.mark.mpi(min_size=2)
COMMON = "run.curves=false run.progress=none run.log_every=1 training.batch_size=16 training.max_steps=7"
COMMON += " model.sync_batch_norm=false"  # the BatchNorm of the models stands for any buffer
STEADY = 5  # so many steps precede the one that is counted
ON_TWO_RANKS = partial(pytest.param, marks=pytest.mark.most_ranks(2))
each_loss = partial(nn.functional.cross_entropy, reduction="none")


@pytest.fixture
def nodes(world, on_ranks, monkeypatch):
    yield from placed(world, SeveralNodes, monkeypatch)


@pytest.fixture
def hosts(world, on_ranks, monkeypatch):
    """Also in the groups of a mesh, each rank has a node of its own."""
    yield from placed(world, NodesOfOne, monkeypatch)


def placed(world, kind, monkeypatch):
    group = Group(kind(world.group.comm.split(0, world.group.rank)))
    apart = replace(world, group=group, comm=group.comm)
    monkeypatch.setattr(lifecycle, "joined_world", lambda: apart)
    yield apart
    group.close()


def train(world, folder, settings="", task=None):
    words = f"{COMMON} run.dir={folder} {settings}".split() + ["task.factory=tests:Plain"] * bool(task)
    loaded = world.ranks.collect(lambda: load_continued(None, words, world.group.size))[0]
    trainer = run_job(run_of(loaded.job, world), loaded, task=task)
    trainer.synchronizer.close()
    return trainer


def network(input_shape=(6,), num_outputs=3):
    inputs = torch.Size(input_shape).numel()
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, 8), nn.BatchNorm1d(8), nn.Linear(8, num_outputs))


def samples():
    inputs = torch.randn(160, 6, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))


class Plain(hpctrain.Task):
    def datasets(self):
        return samples(), samples()

    def model(self):
        self.network = network()
        return self.network

    def loss(self, outputs, batch):
        return each_loss(outputs, batch[1])


class Scheduled(Plain):
    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.StepLR(optimizer, 2)

    def callbacks(self):
        return [hpctrain.Callback()]


class Layers(nn.Sequential):
    def __init__(self, input_shape=(6,), num_outputs=3):
        inputs = torch.Size(input_shape).numel()
        super().__init__(nn.Flatten(), nn.Linear(inputs, 8), nn.Tanh(), nn.Linear(8, num_outputs))

    def tensor_placements(self):
        return {"1": hpctrain.column(), "3": hpctrain.row()}


class Divisible(Plain):
    def model(self):
        self.network = Layers()
        return self.network


class Weighted(Divisible):
    def weights(self, batch):
        return batch[1] + 1.0


class Tied(Divisible):
    def model(self):
        self.network = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6))
        self.network[2].weight = self.network[0].weight
        return self.network


ACROSS_NODES = f"parallel.order=[{','.join(AXES)}]"


def collectives_of_a_job(world, folder, monkeypatch, settings, task=None, group=None):
    steps, run_step = [], Trainer._run_step

    def step(trainer, batch):
        steps.append(len(callers))
        return run_step(trainer, batch)

    monkeypatch.setattr(Trainer, "_run_step", step)
    with small_collectives(group) as callers:
        train(world, folder, settings, task and task())
    return callers[steps[STEADY] : steps[STEADY + 1]]


@pytest.mark.many_cases
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("mesh", COUNTS)
@pytest.mark.parametrize(
    ("column", "model", "task"),
    [(0, "model.kind=mlp", None), (1, f"model.factory={__name__}:Layers", None), (1, "", Divisible)],
)
def test_a_job_has_the_collectives_of_the_manual(hosts, folder, monkeypatch, mesh, column, model, task):
    settings = f"run.log_every=100 {ACROSS_NODES} {model} {mesh and f'parallel.{mesh}'}"
    callers = collectives_of_a_job(hosts, folder, monkeypatch, settings, task)
    assert len(callers) == COUNTS[mesh][column], callers


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("mesh", COUNTS)
def test_a_loop_has_the_collectives_of_the_manual(hosts, folder, mesh):
    key, _, value = mesh.partition("=")
    options = {key: int(value) if value.isdigit() else value} if mesh else {}
    model, steps = Layers(), []
    if key == "tensor":
        options |= {"placements": model.tensor_placements(), "example_inputs": (torch.randn(2, 6),), "order": [*AXES]}
    with hpctrain.Run("loop", dir=folder) as run:
        optimizer = torch.optim.Adam(model.parameters())
        hpctrain.distribute(model, optimizer, group=hosts.group, read_gradients=not mesh, **options)
        run.track(model=model, optimizer=optimizer)
        with small_collectives() as callers:
            for inputs, targets in run.loader(samples(), batch_size=16):
                steps.append(len(callers))
                optimizer.zero_grad()
                loss = hpctrain.forward_backward(model, each_loss, inputs, targets)
                optimizer.step()
                run.step(loss=loss)
    hpctrain.close(model)
    of_step = callers[steps[STEADY] : steps[STEADY + 1]]
    assert len(of_step) == COUNTS[mesh][2], of_step


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("task", [Weighted, Tied])
def test_weights_of_samples_and_tied_weights_add_no_collective_to_a_pipeline(hosts, folder, monkeypatch, task):
    callers = collectives_of_a_job(hosts, folder, monkeypatch, "run.log_every=100 parallel.pipeline=2", task)
    assert callers == ["_meet", "agree"]


@pytest.mark.parametrize("memory", ["node_shared", "replicated"])
@pytest.mark.parametrize(
    ("settings", "task"),
    [
        ("", None),
        (f"model.factory={__name__}:network training.clip_norm=1 training.ema=0.5", None),
        ("training.accumulate=2 training.precision=bf16_mixed", Scheduled),
    ],
)
def test_a_job_has_one_collective(nodes, folder, monkeypatch, memory, settings, task):
    settings += f" parallel.gradient_sync={memory}"
    assert collectives_of_a_job(nodes, folder, monkeypatch, settings, task, nodes.group) == ["finish"]


@pytest.mark.parametrize("kind", ["backward", "read_gradients=False", "forward_backward", "run.mean"])
def test_a_loop_has_two_collectives_and_one_for_an_exact_divisor(nodes, folder, kind):
    with hpctrain.Run("loop", dir=folder) as run:
        model = network()
        optimizer = torch.optim.Adam(model.parameters())
        hpctrain.distribute(model, optimizer, group=nodes.group, read_gradients=kind != "read_gradients=False")
        run.track(model=model, optimizer=optimizer)
        steps = []
        with small_collectives(nodes.group) as callers:
            for inputs, targets in run.loader(samples(), batch_size=16):
                steps.append(len(callers))
                optimizer.zero_grad()
                if kind == "forward_backward":
                    loss = hpctrain.forward_backward(model, each_loss, inputs, targets)
                else:
                    mean = run.mean if kind == "run.mean" else torch.mean
                    loss = mean(each_loss(model(inputs), targets))
                    loss.backward()
                optimizer.step()
                run.step(loss=loss)
    hpctrain.close(model)
    divisor = {"forward_backward": ["global_sums"], "run.mean": ["sums_over_ranks"]}.get(kind, [])
    assert callers[steps[STEADY] : steps[STEADY + 1]] == [*divisor, "finish", "agree_on_step"]


def test_metrics_equal_those_of_a_separate_all_reduce(world, nodes, folder):
    on_one_node = train(world, folder / "one", "training.dtype=float64", Plain())
    on_two_nodes = train(nodes, folder / "two", "training.dtype=float64", Plain())
    assert on_two_nodes.final == pytest.approx(on_one_node.final, rel=1e-9)


@pytest.mark.parametrize("memory", ["node_shared", "replicated"])
def test_all_ranks_skip_a_step_in_which_one_has_an_infinite_gradient(nodes, folder, memory):
    class Infinite(Plain):
        def loss(self, outputs, batch):
            bias = self.network[3].bias[-1]
            root_of_zero = (bias - bias.detach() + nodes.group.rank).sqrt()
            return super().loss(outputs, batch) + root_of_zero

    task = Infinite()
    train(nodes, folder, f"training.on_nan=skip parallel.gradient_sync={memory}", task)
    assert task.network[2].weight.tolist() == [1.0] * 8


def test_a_stop_in_a_pass_of_one_rank_ends_that_step(nodes, folder):
    runs = []

    class KeepsRun(hpctrain.Callback):
        def on_start(self, run, model):
            runs.append(run)

    class Stopping(Plain):
        def callbacks(self):
            return [KeepsRun()]

        def loss(self, outputs, batch):
            if runs and runs[0].num_steps == 2 and nodes.group.rank == 1:
                runs[0].stop()
            return super().loss(outputs, batch)

    assert train(nodes, folder, task=Stopping()).step == 3


@pytest.mark.parametrize("hook", ["register_step_pre_hook", "register_step_post_hook"])
@pytest.mark.parametrize(
    "mesh", ["", "parallel.shard=optimizer", *map(ON_TWO_RANKS, ["parallel.tensor=2", "parallel.pipeline=2"])]
)
def test_a_rank_that_reads_a_gradient_alone_is_told(world, folder, hook, mesh):
    class Reading(Divisible):
        def optimizer(self, model):
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            steps = []

            def read(*_):
                steps.append(None)
                if len(steps) == 3:
                    float(model[1].weight.grad.norm())

            if world.group.rank == 1:
                getattr(optimizer, hook)(read)
            return optimizer

    with pytest.raises(ModelError, match=r"but another rank does something else|but rank \d+ is not"):
        train(world, folder, mesh, Reading())


@pytest.mark.most_ranks(2)
def test_so_is_one_that_does_so_in_a_hook_of_all_optimizers(world, folder):
    task, steps = Tied(), []

    def read(*_):
        steps.append(None)
        if world.group.rank == 0 and len(steps) > 4:
            float(task.network[0].bias.grad.norm())

    with register_optimizer_step_pre_hook(read), pytest.raises(ModelError, match="another rank does something else"):
        train(world, folder, "parallel.pipeline=2", task)
