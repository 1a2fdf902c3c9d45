"""The trainer of a job, over all ranks."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.saved_state import SavedState
from support.trainers import trainer_of

from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import newest, read
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.errors import DataError, NonFiniteLossError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.launch.world import World
from hpctrain.nn.loss import LOSSES, Loss, cross_entropy
from hpctrain.parallel.state import WholeState
from hpctrain.run.reporters.reporter import EvaluationRecord, Reporter, StepRecord
from hpctrain.run.votes import Votes
from hpctrain.torch_support.torch_part import plain
from hpctrain.train import balance
from hpctrain.train.balance import RankTimes
from hpctrain.train.engines import nn_engine
from hpctrain.train.forecast import choose_strategy
from hpctrain.train.non_finite import name_non_finite
from hpctrain.train.resume import resume
from hpctrain.train.step import JobStep
from hpctrain.train.trainer import Trainer


class Records(Reporter):
    """Keeps what is told."""

    def __init__(self) -> None:
        self.steps: list[StepRecord] = []
        self.evaluations: list[EvaluationRecord] = []

    def on_step(self, record: StepRecord) -> None:
        self.steps.append(record)

    def on_evaluate(self, record: EvaluationRecord) -> None:
        self.evaluations.append(record)


def make(world: World, repository: Path, run_dir: Path, *settings: str) -> tuple[Trainer, Records]:
    """The packaged job for one step."""
    job = load_job(repository / "jobs" / "digits_cnn.toml", ["model.engine=numpy", "training.max_steps=1", *settings])
    trainer = trainer_of(job, world, run_dir)
    trainer.run.reporters = [records := Records()]
    return trainer, records


def run(world: World, repository: Path, run_dir: Path, *settings: str) -> tuple[Trainer, Records]:
    """It is made."""
    trainer, records = make(world, repository, run_dir, *settings)
    trainer.fit()
    return trainer, records


@pytest.mark.mpi(min_size=2)
def test_the_rate_grows_with_the_ranks_that_bring_a_batch(world: World, repository: Path, tmp_path: Path) -> None:
    """A server that only serves brings none."""
    settings = ["training.batch_per_rank=8", "schedule.scale_lr=linear", "schedule.warmup_steps=0", "optimizer.lr=0.01"]
    settings += ["parallel.strategy=parameter_server", "parallel.dedicated_servers=true"]
    trainer, records = run(world, repository, tmp_path, *settings)
    expected = 0.01 * (trainer.plan.world.size - 1)
    assert [record.learning_rate for record in records.steps] == [pytest.approx(expected)]


def test_a_loss_may_have_other_metrics(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exact means over all samples, whichever rank has them."""

    def with_class(xp: Any, logits: np.ndarray, targets: np.ndarray) -> tuple[Any, ...]:
        return *cross_entropy(xp, logits, targets), float(targets.sum())

    monkeypatch.setitem(LOSSES, "cross_entropy", Loss(with_class, ("loss", "accuracy", "class")))
    trainer, records = run(world, repository, tmp_path, "training.accumulate=2")
    classes = trainer.data.test.read(np.arange(len(trainer.data.test)))[1]
    (evaluation,) = records.evaluations
    assert evaluation.more == {"test_class": pytest.approx(classes.mean())}
    (step,) = records.steps
    assert list(step.more) == ["class", "gradient_norm"]
    assert trainer.final["train_class"] == step.more["class"]
    assert [name for name in trainer.final if name.startswith("test_")] == ["test_loss", "test_accuracy", "test_class"]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("partition", ["auto", "hash"])
def test_all_stages_read_the_same_samples(world: World, repository: Path, tmp_path: Path, partition: str) -> None:
    """Of a table, which ranks share out: each holds some rows, and all stages of a replica the same."""
    rows = [f"{number % 7},{number % 5},{number % 11}.5" for number in range(48)]
    (tmp_path / "table.csv").write_text("a,b,target\n" + "\n".join(rows) + "\n")
    settings = ["data.source=csv", f"data.path={tmp_path}/table.csv", f"data.partition={partition}", "model.kind=mlp"]
    settings += ["data.test_fraction=0.25", "training.batch_size=36", "training.dtype=float64", "model.hidden=[8, 8]"]
    stages = 2 if world.group.size % 2 == 0 else 3
    alone = replace(world, group=world.group.alone())
    _, serial = run(alone, repository, tmp_path, *settings)
    _, staged = run(world, repository, tmp_path, *settings, f"parallel.pipeline={stages}")
    assert staged.steps[0].loss == pytest.approx(serial.steps[0].loss, rel=1e-12)
    assert staged.evaluations[0].loss == pytest.approx(serial.evaluations[0].loss, rel=1e-10)


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
def test_all_ranks_choose_the_same_strategy(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where it has another mesh than the data were opened for: the steps are those of one process."""
    stages = 2 if world.group.size % 2 == 0 else 3

    def choose_stages(*args: Any, **_: Any) -> choose_strategy.StrategyChoice:
        choice = found(*args, thorough=True)
        return replace(choice, rival=None, taken=next(its for its in choice.options if its.degrees[1] == stages))

    settings = ["training.dtype=float64", "training.max_steps=2", "model.kind=mlp", "model.hidden=[9, 8, 7]"]
    alone = replace(world, group=world.group.alone())
    serial, _ = run(alone, repository, tmp_path, *settings)
    chosen, _ = run(world, repository, tmp_path, *settings, "parallel.strategy=auto")
    found = choose_strategy.choose
    monkeypatch.setattr(choose_strategy, "choose", choose_stages)
    staged, _ = run(world, repository, tmp_path, *settings, "parallel.strategy=auto")
    assert staged.plan.axes["pipeline"].size == stages
    for trainer in (chosen, staged):
        assert {*world.group.comm.gather_objects(str(trainer.expected))} == {str(trainer.expected)}
        assert trainer.final["train_loss"] == pytest.approx(serial.final["train_loss"], rel=1e-10)
        assert trainer.final["test_loss"] == pytest.approx(serial.final["test_loss"], rel=1e-10)
    monkeypatch.setattr(choose_strategy, "choose", found)  # now another one may be faster
    path = world.group.comm.gather_objects(tmp_path)[0]
    checkpoint, _ = newest(Folder(path / "checkpoints"), world.group.comm)
    assert checkpoint is not None

    def go_on(*more: str) -> Trainer:
        job = load_job(repository / "jobs" / "digits_cnn.toml", ["model.engine=numpy", *settings, *more])
        return trainer_of(job, world, path, checkpoint)

    kept = go_on("parallel.strategy=auto")
    assert kept.parallel == staged.parallel
    assert any("parallel.strategy=auto keeps the earlier choice of this run" in note for note in kept.notes)
    assert kept.state["chosen"] == staged.state["chosen"]
    assert go_on("parallel.strategy=auto", "parallel.pipeline=1").plan.axes["pipeline"].size == 1
    checkpoint.state["world_size"] += 1
    assert not any("keeps the earlier" in note for note in go_on("parallel.strategy=auto").notes)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("engine", ["numpy", "torch"])
def test_fewer_samples_than_ranks_are_a_step(world: World, repository: Path, tmp_path: Path, engine: str) -> None:
    """Others wait in their backward passes for the rank that has nothing to compute."""
    _, records = run(
        world, repository, tmp_path, f"model.engine={engine}", "parallel.shard=gradients", "training.batch_size=1"
    )
    assert [record.samples for record in records.steps] == [1]


@pytest.mark.mpi(min_size=2)
def test_shares_by_speed_change_no_loss_and_no_weight(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch is the same samples in total; after the first epoch a later rank computes more of them."""

    def later_is_faster(ranks: Sequence[RankTimes]) -> list[float]:
        return [1.0 + each for each in range(1 + max(its.replica for its in ranks))]

    monkeypatch.setattr(balance, "speeds_of", later_is_faster)
    size = world.group.size
    job = ["model.kind=mlp", "model.hidden=[8, 8]", "training.dtype=float64", "training.max_steps=36"]
    job += ["training.batch_size=61", "training.clip_norm=0.5", "training.evaluate_every=0"]
    alone = replace(world, group=world.group.alone())
    trainer, serial = run(alone, repository, tmp_path, *job)
    reached = trainer.final
    expected = SavedState.of(alone.group, trainer.synchronizer).values
    for settings in (
        ["training.accumulate=2"],
        ["parallel.gradient_sync=replicated"],
        ["parallel.strategy=parameter_server", "parallel.dedicated_servers=true"],
        *([["parallel.pipeline=2"]] if size == 4 else []),
    ):
        trainer, records = run(world, repository, tmp_path, *job, "parallel.balance=measured", *settings)
        assert trainer.balance is not None
        told = trainer.balance.report()["balance"]["samples"]
        assert sum(told) == 61
        assert told == sorted(told)
        assert len(told) == 1 or told[0] < told[-1]
        found = SavedState.of(world.group, trainer.synchronizer).values
        losses = [[record.loss for record in its.steps] for its in (records, serial)]
        assert losses[0] == pytest.approx(losses[1], rel=1e-10), settings
        assert trainer.final["train_loss"] == pytest.approx(reached["train_loss"], rel=1e-10), settings
        assert found.keys() == expected.keys()
        for name, weights in found.items():
            np.testing.assert_allclose(weights, expected[name], rtol=1e-8, atol=1e-12, err_msg=f"{settings}: {name}")
        trainer.plan.close()


def test_no_shares_by_speed_of_samples_that_ranks_hold(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of a large table each rank holds some rows, unless told otherwise."""
    monkeypatch.setattr("hpctrain.data.look_through.MOST_WHOLE_ROWS", 0)
    (tmp_path / "table.csv").write_text("a,target\n" + "".join(f"{number},{number % 2}\n" for number in range(48)))
    settings = ["data.source=csv", f"data.path={tmp_path}/table.csv", "model.kind=mlp", "parallel.balance=measured"]
    with pytest.raises(SettingsError, match=r"use data\.partition=batch"):
        run(world, repository, tmp_path, *settings)
    run(world, repository, tmp_path, *settings, "data.partition=batch")


def test_weights_that_cannot_come_back_end_the_run(world: World, repository: Path, tmp_path: Path) -> None:
    """Skipped steps change nothing."""
    settings = ["model.kind=mlp", "optimizer.name=sgd", "optimizer.lr=1e30", "schedule.warmup_steps=0"]
    settings += ["training.on_nan=skip", "training.max_steps=30", "training.batch_size=800"]
    with pytest.raises(
        NonFiniteLossError,
        match=r"of all its samples: the weights .* 10 steps in a row were skipped .* from an earlier checkpoint",
    ):
        run(world, repository, tmp_path, *settings)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("axis", "setting"), [("tensor", "parallel.shard=optimizer"), ("pipeline", "training.precision=bf16_mixed")]
)
def test_tied_weights_are_the_same_by_each_of_their_names(
    world: World, repository: Path, tmp_path: Path, axis: str, setting: str
) -> None:
    """Torch's state has two, and each may lie on other ranks."""
    settings = ["data.source=text", f"data.path={__file__}", "data.context=8", "model.kind=transformer"]
    settings += ["model.layers=1", "model.width=24", "model.heads=12", "model.tied=true", "model.engine=torch"]
    ranks = 2 if world.group.size % 2 == 0 else world.group.size
    trainer, _ = run(world, repository, tmp_path, *settings, f"parallel.{axis}={ranks}", setting)
    assert trainer.final["test_perplexity"] == pytest.approx(np.exp(trainer.final["test_loss"]))
    with trainer.synchronizer.state.full_state() as segments:
        state = WholeState(world.group, segments)
    tables = [name for name, its in state.arrays.items() if name.startswith("model/") and its.shape == (256, 24)]
    assert len(tables) == 2
    np.testing.assert_array_equal(state.read(tables[0]), state.read(tables[1]))


def with_infinite_gradient(loss: Callable[[Any], Any], group: Group, its: Any) -> Any:
    """What an engine's `loss` gives; on the last rank the gradient that follows is infinite."""
    sums = loss(its)
    if group.rank == group.size - 1:
        if isinstance(its, nn_engine.NnPass):
            its.loss_gradient[...] = np.inf
        else:
            its.result.register_hook(lambda gradient: gradient * np.inf)
    return sums


def with_statistics(input_shape: tuple[int, ...], num_outputs: int) -> Any:
    """A model that keeps running statistics in a layer of torch, and in one of its own."""
    import torch

    class Centred(torch.nn.Module):
        def __init__(self, size: int) -> None:
            super().__init__()
            self.register_buffer("mean", torch.zeros(size))

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            if self.training:
                self.mean = 0.9 * self.mean + 0.1 * x.mean(0)
            return x - self.mean

    size = int(np.prod(input_shape))
    layers = [torch.nn.Linear(size, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, num_outputs)]
    return torch.nn.Sequential(torch.nn.Flatten(), Centred(size), *layers)


def in_parts(input_shape: tuple[int, ...], num_outputs: int) -> Any:
    """A model of which ranks share out all layers."""
    import torch

    from hpctrain import classes, column, row, split

    layers = [torch.nn.Linear(int(np.prod(input_shape)), 24), torch.nn.LayerNorm(24), torch.nn.Dropout(0.2)]
    model = torch.nn.Sequential(
        torch.nn.Flatten(), *layers, torch.nn.Tanh(), torch.nn.Linear(24, 9), torch.nn.Linear(9, num_outputs)
    )
    model.tensor_placements = lambda: {"1": column(), "2": split(), "5": row(), "6": classes()}  # type: ignore[assignment]
    return model


@pytest.mark.mpi(min_size=2)
def test_a_model_of_ones_own_says_how_its_layers_are_shared_out(world: World, repository: Path, tmp_path: Path) -> None:
    """Losses, evaluations and weights are those of one process; dropout, and smoothed labels, included."""
    job = ["model.engine=torch", "model.factory=test_trainer:in_parts", "training.dtype=float64"]
    job += ["training.max_steps=4", "training.batch_size=60", "training.label_smoothing=0.1", "training.clip_norm=0.5"]
    alone = replace(world, group=world.group.alone())
    serial, _ = run(alone, repository, tmp_path, *job)
    expected = SavedState.of(alone.group, serial.synchronizer).values
    size = next(its for its in (2, 3, 5, 7) if world.group.size % its == 0)
    in_stages = ["parallel.pipeline=2", "parallel.cut=[4]"] if world.group.size % 4 == 0 else []
    trainer, _ = run(world, repository, tmp_path, *job, f"parallel.tensor={size}", *in_stages)
    if trainer.plan.placement.num_stages == 1 or not trainer.plan.axes["pipeline"].rank:
        with plain():
            assert trainer.engine.model.get_submodule("1").weight.shape[0] in (24 // size, 24 // size + 1)
    for name, value in trainer.final.items():
        assert value == pytest.approx(serial.final[name], rel=1e-11), name
    found = SavedState.of(world.group, trainer.synchronizer).values
    assert found.keys() == expected.keys()
    for name, weights in found.items():
        np.testing.assert_allclose(weights, expected[name], rtol=1e-9, atol=1e-12, err_msg=name)


def with_frozen_trunk(input_shape: tuple[int, ...], num_outputs: int) -> Any:
    """Only the last layer is trained."""
    from torch import nn

    class FrozenNorm(nn.BatchNorm1d):
        def train(self, mode: bool = True) -> Any:
            return super().train(False)

    trunk = [nn.Linear(int(np.prod(input_shape)), 8), FrozenNorm(8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 8)]
    model = nn.Sequential(nn.Flatten(), *trunk).requires_grad_(False)
    return model.append(nn.Linear(8, num_outputs))


@pytest.mark.mpi(min_size=2)
def test_stages_may_be_frozen(world: World, repository: Path, tmp_path: Path) -> None:
    job = ["model.engine=torch", "model.factory=test_trainer:with_frozen_trunk", "training.dtype=float64"]
    job += ["training.max_steps=2", "training.clip_norm=0.5", "data.test_fraction=0.01"]
    alone = replace(world, group=world.group.alone())
    serial, _ = run(alone, repository, tmp_path, *job)
    trainer, _ = run(world, repository, tmp_path, *job, f"parallel.pipeline={world.group.size}")
    assert trainer.final == pytest.approx(serial.final, rel=1e-11)
    expected = SavedState.of(alone.group, serial.synchronizer).values
    found = SavedState.of(world.group, trainer.synchronizer).values
    assert found.keys() == expected.keys()
    for name, weights in found.items():
        np.testing.assert_allclose(weights, expected[name], rtol=1e-9, atol=1e-12, err_msg=name)


def of_images(num_outputs: int) -> Any:
    """A model for the digits. One convolution is so large that accumulation would compute its gradients itself."""
    from torch import nn

    from hpctrain import classes, column, row, split

    first = [nn.Conv2d(1, 96, 3, padding=1), nn.GroupNorm(2, 96), nn.Dropout(0.2), nn.Conv2d(96, 80, 3, padding=1)]
    model = nn.Sequential(
        *first, nn.Tanh(), nn.AvgPool2d(4), nn.Flatten(), nn.Dropout(0.2), nn.Linear(320, num_outputs)
    )
    model.tensor_placements = lambda: {"0": column(), "1": split(), "3": row(), "8": classes()}  # type: ignore[assignment]
    return model


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("setting", ["training.accumulate=2", "parallel.tensor=2", "parallel.pipeline=2"])
@pytest.mark.many_cases
def test_ranks_split_the_images_of_a_model_of_ones_own(
    world: World, repository: Path, tmp_path: Path, setting: str
) -> None:
    """Losses, evaluations and weights are those of one process."""
    job = ["model.engine=torch", "model.factory=test_trainer:of_images", "training.dtype=float64"]
    job += ["training.max_steps=2", "training.batch_size=5", "training.clip_norm=0.5", "data.test_fraction=0.01"]
    alone = replace(world, group=world.group.alone())
    serial, _ = run(alone, repository, tmp_path, *job)
    expected = SavedState.of(alone.group, serial.synchronizer).values
    trainer, _ = run(world, repository, tmp_path, *job, "parallel.domain=2", setting)
    assert trainer.final == pytest.approx(serial.final, rel=1e-11)
    found = SavedState.of(world.group, trainer.synchronizer).values
    assert found.keys() == expected.keys()
    for name, weights in found.items():
        np.testing.assert_allclose(weights, expected[name], rtol=1e-9, atol=1e-12, err_msg=name)


@pytest.mark.parametrize(
    "settings",
    [
        ["model.engine=torch", "model.factory=test_trainer:with_statistics", "training.clip_norm=1"],
        ["model.engine=torch", "parallel.shard=gradients"],
        [],
        None,
    ],
)
def test_a_batch_that_is_not_a_number_leaves_no_trace(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: list[str] | None
) -> None:
    """One rank has it, or a finite loss with an infinite gradient. What all have for a checkpoint is what it was
    before, running statistics included.

    Stages, None, have averaged their gradients when they know.
    """
    stages = next(its for its in (2, 3, 1) if world.group.size % its == 0)
    settings = ["model.engine=torch", f"parallel.pipeline={stages}"] if settings is None else settings
    trainer, _ = make(world, repository, tmp_path, *settings)
    batches = [*trainer.train_loader.epoch(0)]

    def step(batch: Batch) -> dict[str, np.ndarray]:
        with np.errstate(invalid="ignore"):
            JobStep(trainer.engine, trainer.synchronizer, trainer.timer).run(batch, 0.01, Votes())
        return SavedState.of(world.group, trainer.synchronizer).values

    before = step(batches[0])
    infinity = np.inf if world.group.rank == 0 else 0
    after = step(replace(batches[1], inputs=batches[1].inputs + infinity))
    assert after.keys() == before.keys()
    for name, array in after.items():
        np.testing.assert_array_equal(array, before[name], err_msg=name)
    one_bad = np.array(batches[1].inputs)
    one_bad[:1] += infinity
    with trainer.plan.weight_sync.materialized(), np.errstate(invalid="ignore"):
        error = name_non_finite(trainer.engine, trainer.plan, trainer.data, replace(batches[1], inputs=one_bad), 2)
    sample = world.group.comm.gather_objects(int(batches[1].ids[0]))[0]
    assert "the loss of step 2 (epoch 0, batch 1) is not a finite number; rank " in str(error)
    assert trainer.data.where(sample) in str(error)
    with monkeypatch.context() as patched:
        patched.setattr(trainer.engine, "loss", partial(with_infinite_gradient, trainer.engine.loss, world.group))
        after = step(batches[1])
        for name, array in after.items():
            np.testing.assert_array_equal(array, before[name], err_msg=name)
        with pytest.raises(NonFiniteLossError, match=r"the gradient of step 1 .* is not finite, although its loss is"):
            trainer.fit()
    assert all(np.isfinite(array).all() for array in step(batches[2]).values())


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "settings",
    [["parallel.strategy=hogwild"], ["parallel.strategy=parameter_server", "parallel.consistency=asynchronous"]],
    ids=["hogwild", "servers"],
)
def test_ranks_that_do_not_step_together_end_together(
    world: World, repository: Path, tmp_path: Path, settings: list[str]
) -> None:
    """All samples of the last steps count; and a run that has done more than it is asked for has nothing to do."""

    class Slower(Records):
        def on_step(self, record: StepRecord) -> None:
            super().on_step(record)
            time.sleep(0.05 * (world.group.rank > 0))

    folder = world.group.comm.gather_objects(tmp_path)[0]
    small = ["model.kind=mlp", "model.hidden=[4]", "training.batch_size=719", *settings]  # two batches in an epoch
    trainer, _ = make(world, repository, folder, *small, "training.max_steps=2")
    trainer.run.reporters = [records := Slower()]
    trainer.fit()
    if world.group.rank == 0:
        assert sum(record.samples for record in records.steps) == 2 * 719
    trainer, records = make(world, repository, folder, *small, "run.resume=auto")
    checkpoint, _ = newest(Folder(folder / "checkpoints"), world.group.comm)
    assert checkpoint
    resume(trainer, checkpoint, is_newest=True)
    assert trainer.fit() == "completed"
    assert (trainer.step, records.steps, len(records.evaluations)) == (2, [], 1)


def test_a_run_can_be_continued_however_soon_it_fails(world: World, repository: Path, tmp_path: Path) -> None:
    """Also one that goes on from a checkpoint of another run, or from an earlier one of its own."""

    class Failing(Reporter):
        def on_step(self, record: StepRecord) -> None:
            raise ZeroDivisionError

    folder = world.group.comm.gather_objects(tmp_path)[0]
    run(world, repository, folder / "first", "training.max_steps=3", "checkpoint.every_steps=1")
    path = folder / "first" / "checkpoints" / "step-00000002"
    for name in ("first", "second"):
        trainer, _ = make(world, repository, folder / name, f"run.resume={path}", "training.max_steps=4")
        resume(trainer, read(path, world.group.comm))
        trainer.run.reporters = [Failing()]
        with pytest.raises(ZeroDivisionError):
            trainer.fit()
        checkpoint, _ = newest(Folder(folder / name / "checkpoints"), world.group.comm)
        assert checkpoint
        assert checkpoint.step == 2


def test_weights_that_are_no_numbers_take_no_checkpoint_away(world: World, repository: Path, tmp_path: Path) -> None:
    """The loss of the step that made them was one."""
    folder = world.group.comm.gather_objects(tmp_path)[0]
    settings = ["model.kind=mlp", "optimizer.name=sgd", "checkpoint.keep=1", "checkpoint.every_steps=1"]
    run(world, repository, folder, *settings)
    settings += ["training.max_steps=3", "run.resume=auto", "schedule.warmup_steps=0"]
    trainer, _ = make(world, repository, folder, *settings, "optimizer.lr=1e30", "optimizer.weight_decay=1e30")
    checkpoint, _ = newest(Folder(folder / "checkpoints"), world.group.comm)
    assert checkpoint
    resume(trainer, checkpoint, is_newest=True)
    with pytest.raises(
        NonFiniteLossError, match=r"after step 2 .* not finite, .* no checkpoint is written.*earlier checkpoint"
    ):
        trainer.fit()
    assert [path.name for path in (folder / "checkpoints").iterdir()] == ["step-00000001"]


def test_a_run_does_not_go_on_with_other_data_unasked(world: World, repository: Path, tmp_path: Path) -> None:
    """Of as many samples, in the same file."""
    folder = world.group.comm.gather_objects(tmp_path)[0]

    def settings_with(factor: int) -> list[str]:
        if world.group.rank == 0:
            rows = "".join(f"{factor * number},{number % 2}\n" for number in range(48))
            (folder / "table.csv").write_text(f"a,target\n{rows}")
        world.group.barrier()
        return ["data.source=csv", f"data.path={folder}/table.csv", "model.kind=mlp", "model.hidden=[2]"]

    run(world, repository, folder, *settings_with(1))
    path = folder / "checkpoints" / "step-00000001"
    settings = settings_with(2)
    for more in ([], ["data.changed=accept"]):
        trainer, _ = make(world, repository, folder, *settings, *more)
        if more:
            resume(trainer, read(path, world.group.comm), changed="accept")
            assert trainer.step == 1
        else:
            with pytest.raises(DataError, match=r"changed: 15 of 16 samples .* differ.* data\.changed=accept"):
                resume(trainer, read(path, world.group.comm))
