"""Data that differ at a resume are refused, and data that change between epochs are read as by a DataLoader."""

from __future__ import annotations

import json
import multiprocessing
import random
from contextlib import nullcontext
from operator import attrgetter
from pathlib import Path

import pytest
import torch
from torch.utils.data import ConcatDataset, RandomSampler, Subset, SubsetRandomSampler

import hpctrain
from hpctrain.checks.samples.resumed_samples import ResumedSamples
from hpctrain.errors import DataError

pytestmark = pytest.mark.most_ranks(2)
QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false", "run.resume=auto")
POINTS = torch.linspace(-1, 1, 32).reshape(16, 2)
NOISE = random.Random()


def has_warned(summary):
    return "resume-other-samples" in [note["id"] for note in summary["notes"] if note["level"] == "warning"]


def refused():
    return pytest.raises(DataError, match=r"not those of the checkpoint.*data\.changed=accept")


class Augmented:
    def __init__(self, start):
        self.folder = f"/scratch/{start}"

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return POINTS[index] + torch.rand(2), NOISE.random(), f"{self.folder}/{index}"


class Points(hpctrain.Task, hpctrain.Callback):
    def model(self):
        return torch.nn.Linear(2, 1)

    def datasets(self):
        return self.data

    def inputs(self, batch):
        return batch[0] if isinstance(batch, list) else batch

    def loss(self, outputs, batch):
        return outputs[:, 0].square()


def as_task(folder, data, epochs, *settings, kind=Points):
    task = kind()
    task.data = data
    own = f"run.dir={folder}", "training.batch_size=4", f"training.epochs={epochs}"
    result = hpctrain.fit(task, *QUIET, *own, *settings)
    hpctrain.close(result.model)
    return result.summary


def as_loop(folder, data, epochs, *settings, **options):
    with hpctrain.Run("test", *QUIET, *settings, dir=folder) as run:
        loaders = [run.loader(dataset, 4, **options) for dataset in data]
        for _ in run.epochs(epochs):
            for _ in loaders[0]:
                run.step()
    return run.summary


BY_START = {
    "split": lambda start: (Subset(POINTS, range(start, 16, 2)), Subset(POINTS, range(1 - start, 16, 2))),
    "training": lambda start: (POINTS[start::2], POINTS[:4]),
    "validation": lambda start: (POINTS[:8], POINTS[8 + start :: 2]),
    "right: augmented and moved": lambda start: (Augmented(start), POINTS * (1 + 1e-3 * start)),
}


@pytest.mark.many_cases
@pytest.mark.parametrize("train", [as_loop, as_task])
@pytest.mark.parametrize("change", BY_START)
def test_a_resume_refuses_other_samples_until_they_are_accepted(group, folder, train, change):
    assert not has_warned(train(folder, BY_START[change](0), 1))
    if change.startswith("right"):
        assert not has_warned(train(folder, BY_START[change](1), 2))
        return
    for epochs in (1, 2):  # without a step, the script would score the old model on its new validation samples
        with refused():
            train(folder, BY_START[change](1), epochs)
    assert state_of(folder)["step"] == 2
    summary = train(folder, BY_START[change](1), 2, "data.changed=accept")
    assert group.rank or has_warned(summary)
    assert train(folder, BY_START[change](1), 3)["steps"] == 6


class Listed:
    def __init__(self, items):
        self.items = items

    def __len__(self):
        return len(self.items)

    def __getitem__(self, index):
        return float(len(self.items[index : index + 1]))


def names(numbers, folder="data", stem="image"):
    return [f"/{folder}/{stem}-{number}.png" for number in numbers]


HOLDERS = {
    "tensor": lambda chosen: POINTS[chosen],
    "array": lambda chosen: Listed(POINTS.numpy()[chosen]),
    "subset": lambda chosen: Subset(Listed(range(16)), chosen),
    "subset of a subset": lambda chosen: Subset(Subset(Augmented(0), [*range(16)][::-1]), chosen),
    "joined": lambda chosen: ConcatDataset([Subset(POINTS, chosen), POINTS[:4]]),
    "files": lambda chosen: Listed(names(chosen, folder=f"job-{chosen[0]}")),
    "labelled files": lambda chosen: Listed([(name, len(name)) for name in names(chosen)]),
    "frame": lambda chosen: Listed(pytest.importorskip("pandas").DataFrame({"file": names(chosen), "label": chosen})),
}


@pytest.mark.parametrize(
    "holder", [pytest.param(name, marks=[pytest.mark.outside_core] * (name == "frame")) for name in HOLDERS]
)
def test_another_split_is_refused_but_the_same_samples_in_another_order_are_not(group, folder, holder):
    chosen = [0, 3, 5, 6, 9, 10, 12, 15]
    as_loop(folder, [HOLDERS[holder](chosen)], 1)
    with refused():
        as_loop(folder, [HOLDERS[holder]([1, 3, 4, 6, 8, 10, 12, 14])], 2)
    summary = as_loop(folder, [HOLDERS[holder](chosen[::-1])], 2)
    assert group.rank or has_warned(summary)


def test_a_seeded_split_of_files_in_another_order_is_refused(folder):
    as_loop(folder, [Subset(Listed(names(range(16))), range(12))], 1)
    with refused():
        as_loop(folder, [Subset(Listed(names(range(16))[::-1]), range(12))], 2)


def test_files_that_all_have_new_names_are_not_refused(group, folder):
    as_loop(folder, [Listed(names(range(8), stem="tmp"))], 1)
    assert has_warned(as_loop(folder, [Listed(names(range(8), stem="other"))], 2)) or group.rank


def test_a_split_by_a_sampler_counts_but_a_further_loader_does_not(group, folder):
    as_loop(folder, [POINTS], 1, sampler=SubsetRandomSampler([0, 1]))
    assert not has_warned(as_loop(folder, [POINTS, -POINTS], 2, sampler=SubsetRandomSampler([0, 1])))
    with refused():
        as_loop(folder, [POINTS], 3, sampler=SubsetRandomSampler([2, 3]))


@pytest.mark.parametrize("is_by_epoch", [False, True])
def test_a_loader_of_each_epoch_is_compared_if_its_split_stays(folder, is_by_epoch):
    for epochs in (2, 3):
        split = Subset(POINTS, [0, epochs])
        outcome = nullcontext() if is_by_epoch or epochs == 2 else refused()
        with outcome, hpctrain.Run("test", *QUIET, dir=folder) as run:
            for epoch in run.epochs(epochs):
                for _ in run.loader(Subset(POINTS, [0, epoch]) if is_by_epoch else split, 2):
                    run.step()
    assert not has_warned(run.summary)


def state_of(folder):
    return json.loads(max(Path(folder).glob("checkpoints/step-*/state.json")).read_text())


def test_digests_keep_their_format(group, folder):
    data = Subset([(POINTS[0], 3, "oak")], [0])
    as_task(folder, (data, data), 3)
    sample = {"/0": [0.01, 0.05033, 0.3905, 0.1418], "/1": [0, 1842515611], "/2": [0, 3163571532]}
    digest = [1, 4108050209, {f"dataset{name}": field for name, field in sample.items()}]
    sets = {"dataset/Subset.indices": [1696784233], "dataset": [3014620988, 676746591]}
    expected = {"format": 2, "trainings": {"0": [digest, digest]}, "sets": {"0": [sets, sets]}}
    assert state_of(folder)["sample_digests"] == expected
    stored = {"format": 1, "held": digest, "first_sample": sample, "is_constant": True}
    assert state_of(folder)["validation_digest"] == stored


@pytest.mark.parametrize("index", [0, 1])
def test_a_stored_run_is_not_refused_but_its_length_and_indices_count(group, folder, monkeypatch, index):
    stored = {"format": 1, "trainings": {"0": [[1, 4108050209, [{"": [0.01, 0.05033, 0.3905, 0.1418]}]]]}}
    with monkeypatch.context() as patch:
        patch.setattr(ResumedSamples, "state", lambda _: {"sample_digests": stored})
        as_loop(folder, [Subset(POINTS, [0])], 1)
    assert has_warned(as_loop(folder, [Subset(POINTS, [index])], 2)) == bool(index) or group.rank


@pytest.mark.parametrize("first", ["true", "false"])
def test_a_run_may_switch_its_checks_and_keeps_its_best_checkpoint(group, folder, first):
    names = set()
    for epochs, checks in enumerate([first, "false", "true"], 1):
        settings = f"run.checks={checks}", "checkpoint.keep_best=test_loss", "optimizer.lr=1e-30"
        summary = as_task(folder, (POINTS[:8], POINTS[8:]), epochs, *settings)
        state = state_of(folder)
        names.add(state["test_data"])
        assert {key in state for key in ("sample_digests", "fingerprints", "canary")} == {checks == "true"}
        assert (summary["best"]["step"], has_warned(summary), len(names)) == (2, False, 1)
        group.barrier()


class FromFile:
    """It holds nothing about its samples."""

    def __init__(self, start):
        self.start = start

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return POINTS[self.start + index], NOISE.random()


@pytest.mark.parametrize("start", [0, 8])
def test_an_evaluation_shows_other_validation_files(group, folder, start):
    as_task(folder, (POINTS, FromFile(0)), 3)
    assert has_warned(as_task(folder, (POINTS, FromFile(start)), 4)) == bool(start) or group.rank


class WithState(Points):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def test_a_task_with_state_may_change_its_validation_samples_after_an_evaluation(group, folder):
    as_task(folder, (POINTS, FromFile(0)), 3, kind=WithState)
    assert not has_warned(as_task(folder, (POINTS, FromFile(8)), 4, kind=WithState))


class Staged(FromFile):
    def __init__(self, start, names):
        self.start, self.files = start, [f"/tmp/{name}" for name in names]

    def __getitem__(self, index):
        return POINTS[self.start + index]


@pytest.mark.parametrize("start", [0, 8])
def test_other_entries_end_the_best_values_only_if_a_sample_confirms_them(group, folder, start):
    settings = "checkpoint.keep_best=test_loss", "optimizer.lr=1e-30"
    as_task(folder, (POINTS, Staged(0, "abcd")), 2, *settings)
    summary = as_task(folder, (POINTS, Staged(start, "wxyz")), 3, *settings)
    assert group.rank or any("best checkpoint so far" in note["text"] for note in summary["notes"]) == bool(start)


@pytest.mark.parametrize("cause", ["a newer version", "looking at object has failed"])
def test_samples_that_are_not_compared_get_a_note(group, folder, monkeypatch, cause):
    if "newer" in cause:
        with monkeypatch.context() as patch:
            patch.setattr("hpctrain.checks.samples.resumed_samples.FORMAT", 3)
            as_loop(folder, [POINTS], 1)
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        run.loader(POINTS, 4)
        ResumedSamples.of(run).add(POINTS if "newer" in cause else object())
    texts = [note["text"] for note in run.session.notes.entries() if note["id"] == "samples-not-compared"]
    assert group.rank or [cause in text for text in texts] == [True]


def resizing_loop(folder, max_steps, *, tracks="after"):
    pool, read = [*range(8)], []
    with hpctrain.Run("test", *QUIET, f"training.max_steps={max_steps}", dir=folder) as run:
        if tracks == "before":
            run.track(pool=pool)
        loader = run.loader(pool, 4)
        if tracks == "after":
            run.track(pool=pool)
        for epoch in run.epochs(4):
            for batch in loader:
                read += [(epoch, number) for number in run.gather(batch).tolist()]
                run.step()
            pool[:] = range([12, 6, 0, 3][epoch])
    assert not has_warned(run.summary)
    return read


@pytest.mark.parametrize("stop", [3, 6])
def test_each_pass_has_the_present_length_also_after_a_resume(folder, stop):
    whole = resizing_loop(f"{folder}-whole", 0)
    assert sorted(whole) == [(epoch, number) for epoch, size in enumerate([8, 12, 6]) for number in range(size)]
    assert resizing_loop(folder, stop) + resizing_loop(folder, 0) == whole


@pytest.mark.parametrize(("tracks", "message"), [("never", "a pass over 12 samples"), ("before", "before run.track")])
def test_a_pass_that_cannot_be_found_again_is_refused(folder, tracks, message):
    resizing_loop(folder, 3, tracks=tracks)
    with pytest.raises(hpctrain.InputError, match=message):
        resizing_loop(folder, 0, tracks=tracks)


class Levels:
    level = 0.0

    def __init__(self):
        self.length, self.offsets, self.num_reads = 4, torch.zeros(1), 0

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.num_reads += bool(torch.utils.data.get_worker_info())
        return POINTS[index], self.level + self.offsets[0], self.num_reads, index


def curriculum(folder, change, *settings, epochs=2, base=Points):
    class Curriculum(base):
        def callbacks(self):
            return [self]

        def metrics(self, outputs, batch):
            return dict(zip(("level", "reads", "index"), batch[1:], strict=True))

        def on_evaluate(self, run, model, metrics):
            change(*self.data)

    return as_task(folder, (Levels(), Levels()), epochs, *settings, kind=Curriculum)["final"]


@pytest.mark.parametrize("change", [lambda data: setattr(data, "level", 1.0), lambda data: data.offsets.add_(1)])
def test_the_workers_of_a_task_start_again_only_after_a_change(folder, change):
    final = curriculum(folder, lambda training, _: change(training), "data.workers=1")
    assert final["train_level"] == 1
    assert final["test_reads"] > final["train_reads"]


@pytest.mark.parametrize("attribute", ["shift", "num_evaluations"])
@pytest.mark.usefixtures("forked_workers")  # others do not see a change of a class or a module
def test_workers_start_again_only_for_what_collate_uses(folder, attribute):
    class Collating(Points):
        shift = num_evaluations = 0

        def collate(self, samples):
            return self.shifted(*super().collate(samples))

        def shifted(self, points, level, *rest):
            return [points, level + self.shift, *rest]

    final = curriculum(folder, lambda *_: setattr(Collating, attribute, 1), "data.workers=1", base=Collating)
    assert (final["train_level"], final["train_reads"] > 3) == ((1, False) if attribute == "shift" else (0, True))


@pytest.mark.parametrize("attribute", ["shift", "num_evaluations"])
@pytest.mark.usefixtures("forked_workers")  # others do not see a change of a class or a module
def test_so_do_they_for_a_configuration_that_collate_passes_on(folder, attribute):
    class Configuration:
        def __init__(self):
            self.shift = self.num_evaluations = 0

    class Shifter:
        def __init__(self, configuration):
            self.amount = attrgetter("shift")(configuration)

    class Collating(Points):
        def collate(self, samples):
            points, level, *rest = super().collate(samples)
            return [points, level + Shifter(configuration).amount, *rest]

    configuration = Configuration()
    final = curriculum(folder, lambda *_: setattr(configuration, attribute, 1), "data.workers=1", base=Collating)
    assert (final["train_level"], final["train_reads"] > 3) == ((1, False) if attribute == "shift" else (0, True))


class Shifted:
    shift = 0

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return POINTS[index] + self.shift


@pytest.mark.slow
@pytest.mark.most_ranks(1)
@pytest.mark.parametrize("is_of_class", [False, True])
def test_workers_that_are_not_forked_warn_of_a_changed_class(folder, monkeypatch, is_of_class):
    class Shifting(Points):
        def callbacks(self):
            return [self]

        def on_evaluate(self, run, model, metrics):
            monkeypatch.setattr(Shifted if is_of_class else self.data[0], "shift", 1)

    monkeypatch.setattr(multiprocessing, "get_start_method", lambda: "forkserver")
    summary = as_task(folder, (Shifted(), POINTS), 2, "data.workers=1", kind=Shifting)
    assert ("workers-miss-globals" in [note["id"] for note in summary["notes"]]) == is_of_class


@pytest.mark.parametrize("train", [as_loop, as_task])
def test_workers_end_with_their_run(folder, train):
    others = {*multiprocessing.active_children()}
    if train is as_loop:
        as_loop(folder, [POINTS], 1, num_workers=1, persistent_workers=True)
    else:
        as_task(folder, (POINTS, POINTS), 1, "data.workers=1")
    assert {*multiprocessing.active_children()} <= others


def test_the_first_sample_sees_the_same_seed_of_torch_as_the_others(folder):
    class Seeds:
        def __len__(self):
            return 4

        def __getitem__(self, index):
            return str(torch.initial_seed())

    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        (seeds,) = run.loader(Seeds(), 4)
    assert len({*seeds}) == 1


class Noisy:
    def __init__(self, use):
        self.use, self.random = use, random.Random(0)

    def __len__(self):
        return 16

    def __getitem__(self, index):
        if self.use == "seeded by sample":
            self.random.seed(random.random())
        return POINTS[index] + (0 if self.use == "unused" else self.random.random())


def seed_worker(_):
    info = torch.utils.data.get_worker_info()
    info.dataset.random.seed(info.seed)


@pytest.mark.many_cases
@pytest.mark.parametrize("is_task", [False, True])
@pytest.mark.parametrize("use", ["shared", "without workers", "unused", "seeded by sample", "seeded by worker"])
def test_copies_of_a_generator_that_draw_alike_get_a_warning(group, folder, use, is_task):
    options = {"worker_init_fn": seed_worker} if use == "seeded by worker" else {}
    workers = 0 if use == "without workers" else 2

    class Seeding(Points):
        def loader_options(self, dataset):
            return options

    if is_task:
        summary = as_task(folder, (Noisy(use), None), 1, f"data.workers={workers}", kind=Seeding)
    else:
        summary = as_loop(folder, [Noisy(use)], 1, num_workers=workers, **options)
    is_repeated = use == "shared" or (not workers and group.size > 1)
    assert ("dataset-same-draws" in [note["id"] for note in summary["notes"]]) == is_repeated or group.rank


def test_a_task_follows_the_length_of_validation_data_and_of_a_sampler(folder):
    class Sampled(Points):
        def loader_options(self, dataset):
            return {"sampler": RandomSampler(dataset)}

    def shrink(training, validation):
        training.length, validation.length = 2, 3

    final = curriculum(folder, shrink, base=Sampled)
    assert (final["train_index"], final["test_index"]) == (0.5, 1)
