"""What changes outside of a model's state_dict() comes back in a new start of the script, or is named."""

import enum
import itertools
import random
import signal
import time
import tracemalloc
from collections import defaultdict, deque, namedtuple
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from weakref import WeakSet

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from hpctrain.adopt import torch_fingerprint  # noqa: E402
from hpctrain.adopt.torch_fingerprint import Budget  # noqa: E402
from hpctrain.adopt.torch_outside_state import OutsideState  # noqa: E402
from hpctrain.run.saving.state_tree import decode, encode  # noqa: E402


class Phase(enum.Enum):
    EARLY = 1
    LATE = 2


@dataclass(slots=True)
class Count:
    steps: int = 0


class Hooks:
    """A callback that does nothing. Its `factor` scales the loss."""

    def __init__(self, model):
        self.set_up(model)

    def set_up(self, model):
        pass

    def begin(self, model):
        pass

    def step(self, model, number):
        pass

    def factor(self):
        return 1.0

    def weights(self):
        return []


class Start:
    """One start of a script, with the order of calls of an adapter."""

    def __init__(self, make_hooks, saved=None, same_batches=True, seed=0, ranks=1):
        torch.manual_seed(seed)
        self.doubts, self.notes = [], []
        self.model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Dropout(0.0), torch.nn.Linear(3, 1))
        self.hooks = make_hooks(self.model)
        self.optimizer = torch.optim.Adam([*self.model.parameters(), *self.hooks.weights()], 0.1)
        world = SimpleNamespace(size=ranks, rank=0, comm=SimpleNamespace(gather_objects=lambda value: [value]))
        self.run = SimpleNamespace(doubt=self.doubts.append, stepped_optimizers=WeakSet(), world=world)
        self.run.note = self.notes.append
        self.run.saver = SimpleNamespace(add_cost=lambda seconds: None)
        roots = {"callback": self.hooks, "optimizer": self.optimizer}
        self.outside = OutsideState(self.run, self.model, lambda: roots, {})
        if saved:
            self.model.load_state_dict(saved["model"])
        self.hooks.begin(self.model)
        self.outside.mark_begun()
        self.outside.look_early()
        if saved:
            self.optimizer.load_state_dict(saved["optimizer"])
            self.outside.load(saved["outside"], "cpu", same_batches=same_batches)

    def train(self, steps):
        for number in steps:
            torch.manual_seed(number)
            self.model.zero_grad()  # as Trainer does, so the gradients of other weights add up
            (self.model(torch.randn(4, 3)).square().mean() * self.hooks.factor()).backward()
            self.optimizer.step()
            self.hooks.step(self.model, number)
            self.outside.look_early()
        return self

    def save(self):
        state = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
        state["outside"] = self.outside.collect(state)
        arrays = deepcopy(encode(state, "state"))
        return decode(arrays.__getitem__)

    def result(self):
        return [weight.tolist() for weight in self.model.parameters()], float(torch.as_tensor(self.hooks.factor()).data)


def names_in(saved):
    return {path for part in saved["outside"] for path in part["entries"]}


class WeightsInLoss(Hooks):
    def set_up(self, model):
        head = torch.nn.Linear(1, 1)
        self.weights = lambda: [*head.parameters()]
        self.factor = lambda: head(torch.ones(1)).square().sum()


class ReferenceModel(Hooks):
    def set_up(self, model):
        self.reference = deepcopy(model).requires_grad_(False)

    def step(self, model, number):
        for mean, weight in zip(self.reference.parameters(), model.parameters(), strict=True):
            mean.data.lerp_(weight.data, 0.5)

    def factor(self):
        return self.reference[0].weight.abs().sum()


class AnchorOfTheStart(Hooks):
    def begin(self, model):
        self.anchor = deepcopy(model)
        self.norms = [weight.detach().norm() for weight in model.parameters()]

    def factor(self):
        return self.anchor[0].weight.detach().abs().sum() + sum(self.norms)


class Rollouts(Hooks):
    def set_up(self, model):
        self.buffered, self.count = None, Count()
        self.logs = {"train": defaultdict(lambda: deque(maxlen=2))}

    def step(self, model, number):
        if self.count.steps % 4 == 0:
            self.buffered = [{"reward": torch.rand(()), "text": "a"} for _ in range(4)]
        self.count.steps += 1
        self.logs["train"][f"after {number // 3}"].append(np.float32(number))

    def factor(self):
        logged = sum(map(sum, self.logs["train"].values()))
        return 1.0 + logged + (self.buffered[self.count.steps % 4]["reward"] if self.buffered else 0.0)


class Generators(Hooks):
    def set_up(self, model):
        self.generators = (torch.Generator().manual_seed(1), np.random.default_rng(1), random.Random(1))
        self.drawn = 1.0

    def step(self, model, number):
        of_torch, of_numpy, of_python = self.generators
        self.drawn = torch.rand((), generator=of_torch).item() + of_numpy.random() + of_python.random()

    def factor(self):
        return self.drawn


class SecondOptimizer(Hooks):
    def set_up(self, model):
        self.log_alpha = torch.zeros((), requires_grad=True)
        self.optimizer = torch.optim.Adam([self.log_alpha], 0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)

    def step(self, model, number):
        self.optimizer.zero_grad()
        (self.log_alpha - number).square().backward()
        self.optimizer.step()
        self.scheduler.step()

    def factor(self):
        return self.log_alpha.detach().exp()


class ByParameter(Hooks):
    def set_up(self, model):
        self.by_object = {weight: torch.zeros(()) for weight in model.parameters()}
        self.by_id = {id(weight): 0.0 for weight in model.parameters()}

    def step(self, model, number):
        for weight in model.parameters():
            self.by_object[weight] = self.by_object[weight] + weight.detach().abs().sum()
            self.by_id[id(weight)] += 1.0

    def factor(self):
        return 1.0 + sum(self.by_object.values()) + sum(self.by_id.values())


class Switches(Hooks):
    """Each happens once, so a hook of the resumed script does not repeat it."""

    def set_up(self, model):
        self.phase, self.model = Phase.EARLY, None
        self.last = self.best = torch.zeros(())

    def step(self, model, number):
        self.last = self.last + 1
        if number == 0:
            self.phase, self.model, self.best = Phase.LATE, model, self.last * 7
            model[0].requires_grad_(False)
            model[1].p = 0.5

    def factor(self):
        return self.phase.value + self.best + self.last + (self.model is None)


class OnTheModel(Hooks):
    def set_up(self, model):
        model.register_buffer("queue", torch.arange(32.0), persistent=False)
        model[0].hidden = None
        self.model = model

    def step(self, model, number):
        model.queue.data.copy_(model.queue.roll(2))
        model[0].hidden = model[0].weight.sum()

    def factor(self):
        hidden = self.model[0].hidden
        return 1 + self.model.queue[0] + (0 if hidden is None else hidden.detach().abs())


class SharedLists(Hooks):
    def set_up(self, model):
        self.by_epoch, self.current = [], []

    def step(self, model, number):
        if number % 4 == 0:
            self.current = []
            self.by_epoch.append(self.current)
        self.current.append(number)
        self.distribution = torch.distributions.Normal(0.0, 1.0)

    def factor(self):
        return 1.0 + sum(map(sum, self.by_epoch))


class Options(dict):
    pass


class OfOtherPackages(Hooks):
    def set_up(self, model):
        self.scaler, self.options = pytest.importorskip("sklearn.preprocessing").StandardScaler(), Options(decay=1.0)

    def step(self, model, number):
        self.scaler.partial_fit([[number**2]])
        self.options["decay"] *= 0.9

    def factor(self):
        return self.options["decay"] + float(getattr(self.scaler, "mean_", [0])[0])


MEAN = torch.zeros(())


def update_mean(number):
    MEAN.add_(number)


Experience = namedtuple("Experience", "state reward")


class ReplayBuffer(Hooks):
    def set_up(self, model):
        self.buffer = deque([Experience(np.zeros(2), 0.0)] * 5, 5)

    def step(self, model, number):
        self.buffer.append(Experience(np.full(2, number), torch.rand(())))

    def factor(self):
        return 1.0 + sum(entry.state[0] + float(entry.reward) for entry in self.buffer)


class LateShortCut(Hooks):
    def set_up(self, model):
        self.parts, self.active = {"counts": [Count()]}, None

    def step(self, model, number):
        self.active = self.parts["counts"][0]
        self.active.steps += 1

    def factor(self):
        return 1 + self.parts["counts"][0].steps


class GlobalTensor(Hooks):
    def set_up(self, model):
        MEAN.zero_()

    def step(self, model, number):
        update_mean(number)

    def factor(self):
        return 1 + MEAN


@pytest.mark.parametrize(
    "hooks",
    [
        *(WeightsInLoss, ReferenceModel, AnchorOfTheStart, Rollouts, Generators, SecondOptimizer),
        *(ByParameter, Switches, OnTheModel, GlobalTensor, SharedLists, OfOtherPackages, LateShortCut, ReplayBuffer),
    ],
)
def test_a_restart_after_each_step_changes_nothing(hooks):
    expected = Start(hooks).train(range(7)).result()
    saved = None
    for number in range(7):
        start = Start(hooks, saved).train([number])
        saved = start.save()
        assert start.doubts == []
    assert start.result() == expected
    saved = {**Start(hooks).train(range(3)).save(), "outside": ({}, {})}
    assert Start(hooks, saved).train(range(3, 7)).result() != expected, "the state must matter"


def test_what_stays_the_same_is_not_saved():
    class Teacher(Hooks):
        def set_up(self, model):
            self.teacher, self.views, self.steps = deepcopy(model), [model[0].weight.data], 0

        def begin(self, model):
            self.total_steps = 10

        def step(self, model, number):
            self.steps += 1
            self.cached_function = torch.nn.functional.relu

    saved = Start(Teacher).train(range(2)).save()
    assert names_in(saved) == {"callback.steps"}
    assert Start(Teacher, saved).doubts == []
    (doubt,) = Start(Teacher, saved, seed=1).doubts
    assert "callback.teacher.0.weight" in doubt
    assert "other values" in doubt


class LateCopy(Hooks):
    def set_up(self, model):
        self.steps, self.average = 0, None

    def step(self, model, number):
        if self.steps == 0:
            self.average = deepcopy(model)
        self.average[0].weight.data += 1
        self.steps += 1


class SecondLoader(Hooks):
    def set_up(self, model):
        self.batches = itertools.cycle([1, 2, 3])


CALLS = []


class GlobalCounter(Hooks):
    def step(self, model, number):
        CALLS.append(number)

    def factor(self):
        return 1.0 + len(CALLS)


class FullBufferOfObjects(Hooks):
    def set_up(self, model):
        self.buffer = deque([Count() for _ in range(3000)], 3000)

    def step(self, model, number):
        self.buffer.append(Count())


def test_an_optimizer_that_nothing_leads_to_is_named():
    start = Start(Hooks)
    hidden = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    start.run.stepped_optimizers.update([hidden, start.optimizer])
    assert start.train([0]).doubts == ["a further optimizer (SGD) is not saved: make it an attribute of a callback"]


def test_a_timer_and_the_flag_of_a_signal_begin_again():
    class TimeLimit(Hooks):
        def set_up(self, model):
            self.is_asked, self.began, self.m0, self.steps = False, None, 0.0, 0
            signal.signal(signal.SIGUSR2, self.on_signal)

        def on_signal(self, *_):
            self.is_asked = True

        def step(self, model, number):
            self.began, self.m0, self.steps = time.time() - 3600, time.monotonic(), self.steps + 1
            signal.raise_signal(signal.SIGUSR2)

    handler = signal.getsignal(signal.SIGUSR2)
    try:
        saved = Start(TimeLimit).train([0]).save()
        wall, monotonic = time.time(), time.monotonic()
        hooks = Start(TimeLimit, saved).hooks
    finally:
        signal.signal(signal.SIGUSR2, handler)
    assert (hooks.is_asked, hooks.steps) == (False, 1)
    assert hooks.began >= wall
    assert hooks.m0 >= monotonic


def test_the_batches_of_a_rank_are_not_given_to_other_ranks():
    start = Start(Rollouts, Start(Rollouts).train(range(2)).save(), same_batches=False)
    assert start.hooks.buffered is None
    assert "callback.buffered" in start.doubts[0]
    assert "could not be restored" in start.doubts[0]


def test_further_ranks_do_not_get_the_generator_of_the_first():
    saved = Start(Generators).train(range(2)).save()
    hooks = Start(Generators, saved, same_batches=False, ranks=2).hooks
    assert hooks.generators[2].random() == random.Random(1).random()


def test_one_object_in_a_long_list_does_not_prevent_the_save():
    class History(Hooks):
        def set_up(self, model):
            self.rows = []

        def step(self, model, number):
            self.rows += [[0.0]] * 5 + [object()] + [[0.0]] * 2003

    start = Start(History).train([0])
    assert names_in(start.save()) == set()


def test_a_longer_schedule_keeps_its_table():
    class Schedule(Hooks):
        length = 4

        def begin(self, model):
            self.total, self.table = self.length, np.linspace(0, 1, self.length)

    saved = Start(Schedule).train(range(2)).save()
    Schedule.length = 8
    hooks = Start(Schedule, saved).hooks
    assert (hooks.total, len(hooks.table)) == (8, 8)


class Terms(Hooks):
    """Constants beside what training changes, in each kind of container."""

    fit = 1.0

    def set_up(self, model):
        self.terms = {"fit": self.fit, "decay": 0.0, "warm_up": 1.0, "classes": torch.full((2,), self.fit)}
        self.nested = {"pair": (self.fit, 0), "stages": [{"rate": self.fit, "steps": 0}, self.fit]}
        self.rebuilt, self.last = [self.fit, 0.0], Experience(self.fit, 0.0)

    def begin(self, model):
        self.of_hook = {"fit": self.fit, "anchor": model[0].weight.detach().sum(), "steps": 0}

    def step(self, model, number):
        self.terms["decay"] += 0.5
        self.terms.pop("warm_up", None)
        self.terms[f"after {number}"] = number
        self.nested["pair"] = (self.nested["pair"][0], number + 1)
        self.nested["stages"][0]["steps"] += 1
        self.rebuilt, self.last = [self.rebuilt[0], number + 1.0], self.last._replace(reward=number + 1.0)
        self.of_hook["steps"] += 1

    def state(self):
        return repr([self.terms, self.nested, self.rebuilt, self.last, {**self.of_hook, "anchor": None}])


class EditedTerms(Terms):
    fit = 5.0

    def set_up(self, model):
        super().set_up(model)
        self.nested["added"] = 1


def stored(version):
    """`Start(Terms).train(range(2)).save()`, as it was written with this format."""
    with np.load(Path(__file__).with_name(f"outside_state_format_{version}.npz")) as arrays:
        return decode(dict(arrays).__getitem__)


@pytest.mark.parametrize("version", [None, 3])
def test_an_edit_beside_a_changed_entry_takes_effect(version):
    saved = stored(version) if version else Start(Terms).train(range(2)).save()
    start = Start(EditedTerms, saved)
    assert start.hooks.state() == Start(EditedTerms).train(range(2)).hooks.state()
    assert start.hooks.of_hook["anchor"] == Start(Terms).hooks.of_hook["anchor"]
    (note,) = start.notes
    restored, edited = note.split("; ")
    assert "callback.terms['decay']" in restored
    assert "callback.nested['stages'][0]['steps']" in restored
    assert "fit" not in restored
    assert "callback.terms, callback.nested" in edited
    assert start.doubts == []

    again = Start(Terms, start.save())  # without a step in between, and with the edit undone
    assert again.hooks.state() == Start(Terms).train(range(2)).hooks.state()


def test_format_2_is_restored_whole():
    start = Start(Terms, stored(2))
    assert start.hooks.state() == Start(Terms).train(range(2)).hooks.state()
    assert start.doubts == []


def test_a_shuffled_list_and_a_container_that_the_script_lacks_are_restored_whole():
    class Shuffled(Hooks):
        first = (0, 1, 2)

        def set_up(self, model):
            self.order, self.counts = [*self.first], None

        def begin(self, model):
            if self.first[0] == 0:
                self.counts = {"limit": 9, "steps": 0}

        def step(self, model, number):
            self.order.reverse()
            self.counts["steps"] += 1

    saved = Start(Shuffled).train([0]).save()
    Shuffled.first = (1, 2, 0)
    hooks = Start(Shuffled, saved).hooks
    assert (hooks.order, hooks.counts) == ([2, 1, 0], {"limit": 9, "steps": 1})


class Frame:
    def __init__(self, number):
        self.number, self.positions = number, np.zeros(3)


def mapped(folder):
    np.lib.format.open_memmap(folder / "fields.npy", "w+", "float32", (2**25,))
    return np.load(folder / "fields.npy", mmap_mode="r")


LARGE_DATA = {
    "transposed": lambda _: np.zeros((32, 1024, 1024), "float32").transpose(0, 2, 1),
    "tensor": lambda _: torch.empty(32, 1024, 1024)[:, ::2],
    "mapped": lambda folder: np.asarray(mapped(folder)),
    "text": lambda _: "a" * 2**25,
    "texts": lambda _: ["a" * 2**17] * 1000,
    "frames": lambda _: [[Frame(number) for number in range(101)] for _ in range(70)],
    "rows": lambda _: dict.fromkeys(range(200_000), (0.0, 1.0)),
}


@pytest.mark.parametrize("name", LARGE_DATA)
def test_small_state_is_found_beside_large_data_that_are_not_read(name, tmp_path, monkeypatch):
    data = LARGE_DATA[name](tmp_path)

    class WithData(Hooks):
        def set_up(self, model):
            self.store, self.count = {"data": data, "reads": 0}, Count()
            self.far = SimpleNamespace(a=SimpleNamespace(b=SimpleNamespace(c=[SimpleNamespace(count=Count())])))

        def step(self, model, number):
            self.store["reads"] += 1
            self.far.a.b.c[0].count.steps += 1

    sizes, checksum = [], torch_fingerprint._checksum
    monkeypatch.setattr(torch_fingerprint, "_checksum", lambda array: sizes.append(array.nbytes) or checksum(array))
    start = Start(WithData).train([0])
    tracemalloc.start()
    try:
        saved = start.save()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2**24
    assert max(sizes, default=0) < 1000
    assert len(start.outside._search().slots) < Budget().num_objects + 100
    resumed = Start(WithData, saved)
    assert (resumed.hooks.store["reads"], resumed.hooks.far.a.b.c[0].count.steps) == (1, 1)
    assert resumed.hooks.store["data"] is data
    assert start.doubts == resumed.doubts == []
    assert "too large to be searched for all changes: " in resumed.notes[0]


@pytest.mark.parametrize("hooks", [ReferenceModel, Generators, SecondOptimizer, Rollouts, "bank"])
def test_state_is_restored_when_no_bytes_are_left(hooks, monkeypatch):
    class Bank(Hooks):
        def set_up(self, model):
            self.bank, self.mean, self.fixed = torch.zeros(10_000), np.zeros(10_000), torch.ones(10_000)

        def step(self, model, number):
            self.bank[number + 1] = 1.0  # which the sample misses
            self.mean += 1

        def factor(self):
            return 1 + self.bank.sum() + self.mean[0]

    hooks = Bank if hooks == "bank" else hooks
    expected = Start(hooks).train(range(4)).result()
    monkeypatch.setattr("hpctrain.adopt.torch_slots.Budget", lambda: Budget(num_bytes=0))
    saved = Start(hooks).train(range(2)).save()
    assert "callback.fixed" not in names_in(saved)
    monkeypatch.undo()
    start = Start(hooks, saved).train(range(2, 4))
    assert (start.result(), start.doubts) == (expected, [])


def test_ranks_keep_their_own_large_values_although_the_samples_agree(monkeypatch):
    class Bank(Hooks):
        def set_up(self, model):
            self.own, self.shared = torch.zeros(10_000), torch.zeros(10_000)

        def step(self, model, number):
            self.own[1], self.shared[1] = number, 1.0

    monkeypatch.setattr("hpctrain.adopt.torch_slots.Budget", lambda: Budget(num_bytes=0))
    gathered = []
    for rank in (0, 1):
        start = Start(Bank, ranks=2).train([1 + rank])
        start.run.world.comm.gather_objects = lambda value: gathered.append(value) or gathered
        common, own = start.save()["outside"]
    assert ([*common["entries"]], [*own["entries"]]) == (["callback.shared"], ["callback.own"])


def test_data_do_not_seem_to_change_when_state_takes_more_of_the_budget(monkeypatch):
    class Records(Hooks):
        def set_up(self, model):
            self.history = []
            self.records = [{"x": np.ones(5000), "frame": Frame(0), "y": 1, "z": 2} for _ in range(150)]

        def step(self, model, number):
            self.history += [np.zeros(2)] * 20

    monkeypatch.setattr("hpctrain.adopt.torch_slots.Budget", lambda: Budget(num_objects=1000, num_bytes=2**23))
    start = Start(Records).train(range(2))
    assert (names_in(start.save()), start.doubts) == ({"callback.history"}, [])


@pytest.mark.parametrize("kind", ["large", "nested", "mapped"])
def test_a_data_set_does_not_get_the_number_of_a_shard_that_is_not_saved(monkeypatch, tmp_path, kind):
    class Shards(torch.utils.data.Dataset):
        def load(self, number):
            np.save(tmp_path / f"{number}.npy", np.full(400, number))
            rows = np.load(tmp_path / f"{number}.npy", mmap_mode="r" if kind == "mapped" else None)
            self.loaded, self.rows = number, SimpleNamespace(x=rows) if kind == "nested" else rows

    class Reading(Hooks):
        def set_up(self, model):
            self.data, self.steps = Shards(), 0
            self.data.load(0)

        def step(self, model, number):
            self.steps += 1
            self.data.load(self.steps)

    monkeypatch.setattr("hpctrain.adopt.torch_slot_changes._MOST_BYTES_OF_DATA", 100)
    start = Start(Reading).train(range(2))
    assert names_in(start.save()) == names_in(start.save()) == {"callback.steps"}
    (note,) = start.notes
    assert "cannot restore callback.data.loaded and callback.data.rows" in note


@pytest.mark.parametrize("is_made_again", [False, True])
def test_the_state_of_an_object_goes_only_into_its_own_class(is_made_again):
    class Scored(Frame):
        pass

    class Replacing(Hooks):
        first = Frame

        def set_up(self, model):
            self.frame = self.first(0)

        def step(self, model, number):
            self.frame = Scored(7)

    start = Start(Replacing).train([0])
    saved = start.save()
    assert "cannot restore callback.frame (now a Scored):" in start.notes[0]
    assert start.notes[0].level == "warning"
    assert saved["outside"][1]["replaced"] == {"callback.frame": "Scored"}  # as checkpoints have it
    Replacing.first = Scored if is_made_again else Frame
    resumed = Start(Replacing, saved)
    assert resumed.hooks.frame.number == (7 if is_made_again else 0)
    assert any("given callback.frame another class" in doubt for doubt in resumed.doubts) != is_made_again


class Rows(torch.utils.data.Dataset):
    def __init__(self, value=0.0):
        self.rows = [torch.tensor(value) for _ in range(8)]


def test_no_part_of_the_owner_or_the_model_expects_a_data_set_that_is_not_restored():
    class ScoredRows(Rows):
        score = 2.0

    class WarmUp(Hooks):
        def set_up(self, model):
            self.data, self.baseline, self.layer = Rows(), SimpleNamespace(share=0), model[0]
            self.layer.share = 0

        def step(self, model, number):
            self.data, self.baseline.share, self.layer.share = ScoredRows(), 1, 1

        def factor(self):
            return self.data.score if self.baseline.share or self.layer.share else 1.0

    resumed = Start(WarmUp, Start(WarmUp).train([0]).save())
    assert resumed.hooks.factor() == 1.0
    assert "callback.baseline.share" in resumed.doubts[0]


def test_a_data_set_does_not_get_only_the_end_of_its_samples(monkeypatch):
    class Drawing(Hooks):
        def set_up(self, model):
            self.data = Rows()

        def step(self, model, number):
            self.data = Rows(1.0)

    for module in ("torch_slot_changes", "torch_outside_state"):
        monkeypatch.setattr(f"hpctrain.adopt.{module}.MOST_ARRAYS", 4)
    start = Start(Drawing).train([0])
    assert Start(Drawing, start.save()).hooks.data.rows == Rows().rows
    assert "cannot restore callback.data.rows" in start.notes[0]


def test_an_edited_script_is_told_what_it_lacks():
    saved = Start(ReferenceModel).train(range(2)).save()
    assert "callback.reference.0.weight" in Start(Hooks, saved).doubts[0]


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.bool, torch.complex64, torch.int64, torch.uint16]
)
@pytest.mark.parametrize("length", [1, 3, 33, 20_000])
def test_a_fingerprint_sees_each_element(dtype, length):
    tensor = torch.zeros(length + 1, 2, dtype=dtype)[1:, 1]
    fingerprint = Budget().fingerprint
    before = fingerprint(tensor)
    assert fingerprint(tensor.clone()) == before
    for index in {0, length // 2, length - 1}:
        tensor.data[index] = 1
        assert fingerprint(tensor) != before
        tensor.data[index] = 0
