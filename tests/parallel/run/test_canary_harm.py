"""Weights and scores depend neither on the canary nor on saves, and no failure of it costs a checkpoint."""

import itertools
import random
from collections import OrderedDict, deque
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.canaries import entry_of, train, verdicts
from support.result_tasks import Centred, command

import hpctrain
from hpctrain.train.canary.canary import Canary

GLOBAL_CALLS = {}
NUM_CALLS = 0


def closure(_):
    calls = 0

    def draw():
        nonlocal calls
        calls += 1
        return calls

    return draw


def global_number(_):
    global NUM_CALLS
    NUM_CALLS = 0

    def draw():
        global NUM_CALLS
        NUM_CALLS += 1
        return NUM_CALLS

    return draw


def global_dict(key):
    GLOBAL_CALLS[key] = []
    return lambda: GLOBAL_CALLS[key].append(0) or len(GLOBAL_CALLS[key])


def class_attribute(_):
    class Counter:
        calls = 0

        def __call__(self):
            type(self).calls += 1
            return self.calls

    return Counter()


def nested(_):
    state = OrderedDict(a=[SimpleNamespace(queue=deque([1, 2, 3]), seen=set())])

    def draw():
        inner = state["a"][0]
        inner.queue.rotate()
        inner.seen.add(len(inner.seen))
        state[len(state)] = None
        return inner.queue[0] + len(inner.seen) + len(state)

    return draw


def arrays(_):
    tensor, array = torch.zeros(1), np.zeros(1)
    return lambda: float(tensor.add_(1)) + np.add(array, 2, out=array)[0]


def sobol(_):
    engine = torch.quasirandom.SobolEngine(1)
    return lambda: float(engine.draw())


def generators(_):
    own = torch.Generator().manual_seed(1), np.random.default_rng(1), random.Random(1).random
    return lambda: float(torch.rand((), generator=own[0])) + own[1].random() + own[2]()


def iterator(_):
    return itertools.count().__next__


RESTORABLE = [closure, global_number, global_dict, class_attribute, nested, arrays, sobol, generators]
PLACES = "forward", "hook", "inputs", "loss", "training", "validation", "collate", "callback"


class Drifting(torch.utils.data.Dataset):
    def __init__(self, draw):
        self.draw, self.rows = draw, torch.randn(16, 3, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + np.sin(self.draw())


class Counting(torch.nn.Linear):
    def __init__(self, draw):
        super().__init__(3, 1)
        self.draw, self.calls, self.gain = draw, 0, 1.0
        self.register_buffer("mean", torch.zeros(3))

    def forward(self, x):
        self.calls += 1
        self.mean.lerp_(x.detach().mean(0), 0.1)
        return self.gain * super().forward(x - self.mean.clone()) + np.sin(self.draw() + self.calls)


class Stateful(hpctrain.Task):
    """Each place draws from a source of its own, and each draw moves the weights or the scores."""

    def __init__(self, sources):
        self.draws = {place: source(place) for place, source in sources.items()}

    def noise(self, place):
        return float(np.sin(self.draws[place]()))

    def model(self):
        model, draw = Counting(self.draws["forward"]), self.draws["hook"]
        model.register_forward_hook(lambda _, __, outputs: outputs + np.sin(draw()))
        return model

    def datasets(self):
        return Drifting(self.draws["training"]), Drifting(self.draws["validation"])

    def collate(self, samples):
        return torch.stack(samples) + self.noise("collate")

    def inputs(self, batch):
        return batch.add_(self.noise("inputs"))

    def loss(self, outputs, batch):
        return (outputs[:, 0] - batch.sum(1) + self.noise("loss")).square()

    def callbacks(self):
        def on_step(_, run, model, metrics):
            model.gain = 1 + self.noise("callback") / 10

        return [type("Gain", (hpctrain.Callback,), {"on_step": on_step})()]


class StatefulStep(Stateful):
    def step(self, model, batch):
        return self.loss(model(self.inputs(batch.clone())) + model(batch.flip(1)), batch)


@pytest.mark.parametrize("seed", range(6))
def test_a_save_at_every_step_changes_no_weight_and_no_score(world, folder, seed):
    choice = random.Random(seed)
    sources = dict(zip(PLACES, RESTORABLE[seed:] + RESTORABLE[:seed], strict=True))
    if has_iterator := seed >= 4:
        sources[choice.choice(["forward", "hook", "inputs"])] = iterator
    task = StatefulStep if seed % 2 else Stateful
    common = "run.curves=false", "training.batch_size=8", "training.epochs=2", "training.evaluate_every=1"
    results = []
    for settings in ("checkpoint.canary=false", "checkpoint.every_steps=0"), ("checkpoint.every_steps=1",):
        result = hpctrain.fit(task(sources), f"run.dir={folder / str(len(results))}", *common, *settings)
        results.append((result.summary["weights_sha256"], result.summary["final"]))
    assert results[0] == results[1]
    assert ("outputs" in entry_of(result.dir)) != has_iterator


class Memory(torch.utils.data.Dataset):
    def __init__(self):
        self.rows, self.visits = torch.randn(16, 3, generator=torch.Generator().manual_seed(0)), torch.ones(1)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


class OnlyLikeDataset:
    __init__, __len__, __getitem__ = Memory.__init__, Memory.__len__, Memory.__getitem__


class Visiting(hpctrain.Task):
    """Its step counts in a data set, which is either the one that it trains on or a further one."""

    def __init__(self, kind, is_further, takes_derivative):
        self.train_set, self.takes_derivative = kind(), takes_derivative
        self.memory = kind() if is_further else self.train_set

    def model(self):
        return torch.nn.Linear(3, 1)

    def datasets(self):
        return self.train_set, None

    def step(self, model, batch):
        self.memory.visits += 1
        inputs = batch.clone().requires_grad_()
        outputs = model(inputs)[:, 0]
        if self.takes_derivative:
            outputs = outputs + torch.autograd.grad(outputs.sum(), inputs, create_graph=True)[0].sum(1)
        return outputs.square()


@pytest.mark.parametrize("takes_derivative", [False, True])
@pytest.mark.parametrize("is_further", [False, True])
@pytest.mark.parametrize("kind", [Memory, OnlyLikeDataset])
def test_a_step_that_changes_a_data_set_is_called_only_for_the_trial_and_the_training(
    world, folder, kind, is_further, takes_derivative
):
    task = Visiting(kind, is_further, takes_derivative)
    settings = "run.curves=false", "training.batch_size=8", "training.epochs=1", "checkpoint.every_steps=1"
    result = hpctrain.fit(task, f"run.dir={folder}", *settings)
    assert task.memory.visits.item() == 1 + 1 + 2
    assert "outputs" not in entry_of(result.dir)
    assert not any("begun twice" in note["text"] for note in result.summary["notes"])


class VisitingWithLargeGraph(Visiting):
    def step(self, model, batch):
        torch.ones(1, requires_grad=True).expand(2**26).amax()  # saves a view of 256 MiB
        return super().step(model, batch)


def test_a_trial_that_writes_into_a_data_set_twice_says_so(world, folder):
    task = VisitingWithLargeGraph(Memory, False, True)
    result = hpctrain.fit(task, f"run.dir={folder}", "run.curves=false", "training.batch_size=8", "training.epochs=1")
    assert task.memory.visits.item() == 1 + 2 + 2
    assert any("begun twice" in note["text"] for note in result.summary["notes"])


def test_a_trial_that_could_not_be_undone_begins_once(world, folder):
    task = VisitingWithLargeGraph(Memory, False, True)
    task.names = iter("abc")
    result = hpctrain.fit(task, f"run.dir={folder}", "run.curves=false", "training.batch_size=8", "training.epochs=1")
    assert task.memory.visits.item() == 1 + 1 + 2
    assert not any("begun twice" in note["text"] for note in result.summary["notes"])


class Reading(Visiting):
    def step(self, model, batch):
        return model(batch - self.memory.rows.mean(0))[:, 0].square() / len(self.memory)


def test_a_step_that_only_reads_its_data_set_has_a_canary(world, folder):
    result = hpctrain.fit(Reading(Memory, False, False), f"run.dir={folder}", "run.curves=false", "training.epochs=1")
    assert "outputs" in entry_of(result.dir)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        "parallel.shard=optimizer training.ema=0.5",
        "parallel.shard=gradients training.precision=bf16_mixed",
        "parallel.shard=parameters",
        "parallel.strategy=local_sgd",
    ],
)
def test_it_restores_no_weights_that_a_strategy_has_changed(world, folder, monkeypatch, settings):
    if settings != "parallel.shard=parameters":  # the others gather their weights, as on several nodes
        monkeypatch.setattr("hpctrain.parallel.data.components.StrategyInputs.why_not_shared", lambda _: "a test")
    common = "run.curves=false", "training.max_steps=4", "training.batch_size=16", "checkpoint.every_steps=1"
    hashes = set()
    for is_on in "false", "true":
        own = f"run.dir={folder / is_on}", f"checkpoint.canary={is_on}", *settings.split()
        hashes.add(hpctrain.fit(Centred(), *common, *own).summary["weights_sha256"])
    assert len(hashes) == 1
    assert entry_of(folder / "true")["outputs"]


@pytest.mark.most_ranks(2)
def test_a_save_of_replicas_has_at_most_one_collective_for_it(world, folder, monkeypatch):
    gathered, record = [], Canary.record

    def gather(value):
        gathered.append(value)
        return world.ranks.gather(value)

    def counted(canary, *arguments, **options):
        canary.probe.ranks = replace(canary.probe.ranks, gather=gather)
        return record(canary, *arguments, **options)

    monkeypatch.setattr(Canary, "record", counted)
    assert entry_of(train(world, folder / "built-in", "training.max_steps=1").dir)["outputs"]
    assert not gathered
    result = hpctrain.fit(Centred(), f"run.dir={folder / 'task'}", "run.curves=false", "training.max_steps=1")
    assert entry_of(result.dir)["outputs"]
    assert len(gathered) == 1


class Month(torch.nn.Linear):
    def forward(self, x):
        if (x != x.round()).any():
            pytest.fail("made-up inputs")  # like a bad index on a GPU, it is no Exception
        return super().forward(x.flatten(1))


class OnlyTrains(torch.nn.Linear):
    def forward(self, x):
        if not self.training and self.weight.grad is not None:  # it passes the trials of the start
            raise ValueError("it cannot evaluate")
        return super().forward(x.flatten(1))


def network(num_outputs, first):
    return torch.nn.Sequential(globals()[first](64, 8), torch.nn.Tanh(), torch.nn.Linear(8, num_outputs))


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(("first", "in_stages"), [("Month", False), ("OnlyTrains", False), ("OnlyTrains", True)])
def test_a_model_that_fails_for_the_canary_is_saved(world, folder, first, in_stages):
    num_stages = world.group.size if in_stages else 1
    settings = f"model.factory={__name__}:network", f"model.options.first={first}", f"parallel.pipeline={num_stages}"
    settings += "data.test_fraction=0", "data.normalize=none", "data.scale=1", "training.max_steps=2"
    run = train(world, folder / "run", *settings, "checkpoint.every_steps=1")
    entry, log = entry_of(run.dir), (run.dir / "logs/rank-0000.log").read_text()
    assert ("outputs" in entry) == (first == "Month")
    num_failures = log.count("its canary has failed: ValueError: it cannot evaluate")
    assert world.group.rank or num_failures == (first == "OnlyTrains" and num_stages == 1)


class Nearest(Centred):
    def step(self, model, batch):
        distances = torch.cdist(batch["x"], batch["x"]).topk(5, largest=False).values.mean(1)
        return self.loss(model(batch["x"]), batch) * distances

    def datasets(self):
        return super().datasets()[0], None


def test_a_step_may_need_more_than_two_samples(world, folder):
    settings = f"run.dir={folder / 'run'}", "run.curves=false", "training.max_steps=2", "training.batch_per_rank=8"
    assert hpctrain.fit(Nearest(), *settings).summary["status"] == "completed"


def test_a_setting_turns_it_off(world, folder):
    settings = "task.factory=support.result_tasks:Centred", "training.max_steps=1"
    on, off = train(world, folder / "on", *settings), train(world, folder / "off", *settings, "checkpoint.canary=false")
    with pytest.raises(KeyError):
        entry_of(off.dir)
    with verdicts() as results:
        assert command(world, "evaluate", on.dir, "checkpoint.canary=false") == 0
        assert command(world, "evaluate", off.dir) == 0
        hpctrain.load_model(off.dir)
        train(world, off.dir, "training.max_steps=2")
    assert results == []
