"""A run that is asked to stop, and may be killed any moment."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.trainers import trainer_of

from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.loader import Loader
from hpctrain.job.load import load_job
from hpctrain.launch.world import World
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run import votes
from hpctrain.run.reporters.reporter import EvaluationRecord, Reporter, StepRecord
from hpctrain.run.saving import quick_stop


class Watcher(Reporter):
    """Notes what it is told, and asks to stop."""

    def __init__(self, stop: StopRequest) -> None:
        self.told: list[tuple[str, int]] = []
        self._stop = stop

    def keep_step(self, record: StepRecord) -> None:
        self.told.append(("keep", record.step))

    def on_step(self, record: StepRecord) -> None:
        self.told.append(("step", record.step))
        if record.step == 2:
            self._stop.signal = signal.SIGTERM

    def on_evaluate(self, record: EvaluationRecord) -> None:
        self.told.append(("evaluate", record.step))

    def on_checkpoint(self, step: int, path: Path) -> None:
        self.told.append(("checkpoint", step))


def test_what_a_checkpoint_has_is_kept_before_and_shown_after(world: World, repository: Path, tmp_path: Path) -> None:
    """Who goes on from it misses no step in metrics.jsonl; and nobody waits for a terminal before it is there."""
    settings = ["model.engine=numpy", "training.max_steps=9", "checkpoint.every_steps=0"]
    job = load_job(repository / "jobs" / "digits_cnn.toml", settings)
    trainer = trainer_of(job, world, tmp_path)
    stop = trainer.run.stop_request
    watcher = Watcher(stop)
    if world.group.rank == 0:
        trainer.run.reporters = [watcher]
    assert trainer.fit() == "preempted"
    last = trainer.step
    if world.group.rank == 0:
        assert last < 9
        assert watcher.told[:4] == [("keep", 1), ("step", 1), ("keep", 2), ("step", 2)]
        assert watcher.told[-3:] == [("keep", last), ("checkpoint", last), ("step", last)]


@pytest.mark.parametrize(("is_large", "max_steps"), [(False, 9), (True, 9), (True, 3)])
def test_only_a_large_run_stops_without_a_hash(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_large: bool, max_steps: int
) -> None:
    """A request in the last step lets it complete, with its evaluation."""
    monkeypatch.setattr(quick_stop, "MOST_RANKS", world.group.size - is_large)
    settings = ["model.engine=numpy", "model.kind=mlp", f"training.max_steps={max_steps}"]
    trainer = trainer_of(load_job(repository / "jobs" / "digits_cnn.toml", settings), world, tmp_path)
    trainer.run.reporters = [Watcher(trainer.run.stop_request)]
    is_completed = trainer.fit() == "completed"
    assert is_completed == (max_steps == 3) == ("test_loss" in trainer.final)
    assert bool(trainer.weights_sha256) == (is_completed or not is_large)


@pytest.mark.parametrize("num_epochs", [1, 3])
@pytest.mark.parametrize("strategy", ["all_reduce", "gossip"])
def test_an_evaluation_is_given_up_where_one_rank_is_asked_to_stop(
    world: World,
    repository: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    num_epochs: int,
    strategy: str,
) -> None:
    """On the way as at the end. Nobody computes the rest of it, and who goes on from the checkpoint begins with it."""
    monkeypatch.setattr(votes, "_SECONDS_BETWEEN_VOTES", 0.0)
    settings = ["model.engine=numpy", "training.batch_size=100", f"training.epochs={num_epochs}"]
    settings += ["training.evaluate_every=1", f"parallel.strategy={strategy}"]
    job = load_job(repository / "jobs" / "digits_cnn.toml", settings)
    trainer = trainer_of(job, world, tmp_path)
    stop = trainer.run.stop_request
    per_epoch = trainer.train_loader.batches_per_epoch
    test_loader, seen = trainer.test_loader, []

    def stopping_loader(group: Group) -> Loader | None:
        loader = test_loader(group)
        assert loader is not None
        evaluation = loader.evaluation

        def stopping(batch_size: int) -> Iterator[Batch]:
            for batch in evaluation(batch_size):
                seen.append(batch.index)
                if batch.index == 1 and world.group.rank == world.group.size - 1:
                    stop.signal = signal.SIGTERM
                yield batch

        monkeypatch.setattr(loader, "evaluation", stopping)
        return loader

    trainer.test_loader = stopping_loader
    watcher = Watcher(StopRequest())
    if world.group.rank == 0:
        trainer.run.reporters = [watcher]
    assert trainer.fit() == "preempted"
    assert trainer.step == per_epoch
    assert seen == [0, 1]
    if world.group.rank == 0:
        assert [event for event, _ in watcher.told if event not in ("keep", "step")] == ["checkpoint"]
        assert watcher.told[-1] == ("checkpoint", per_epoch)
