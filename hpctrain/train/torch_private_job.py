"""Turns the training of a job into DP-SGD."""

from __future__ import annotations

from typing import Any

from hpctrain.data.order import Indices
from hpctrain.errors import DataError, SettingsError
from hpctrain.job.sections.data import INCLUDED_SOURCES
from hpctrain.job.settings import Job
from hpctrain.services.private.private_run import budget_of
from hpctrain.services.private.torch_private_start import start_dp_sgd
from hpctrain.train.resume import check_data
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_rates import SchedulerSteps
from hpctrain.train.tasks.torch_task_stream import TaskStream
from hpctrain.train.torch_private_records import check_records, is_held_out, is_split_off
from hpctrain.train.trainer import Trainer

_DECLARE_PUBLIC = "set privacy.public_holdout=true if they need no protection"


def make_private(trainer: Trainer, job: Job) -> None:
    """All ranks; raises InputError on all. It writes no file."""
    run, data, budget = trainer.run, trainer.data, budget_of(trainer.run)
    if isinstance(data.train, TaskStream):
        raise DataError("privacy draws samples by their numbers, so it needs a map-style data set, not a stream")
    if not job.task.factory and job.data.source not in INCLUDED_SOURCES:
        check_records(data, job.data.source, job.predicts, run.session.world.ranks)
        if is_held_out(data) and not job.privacy.public_holdout:
            advice = f"give public data as data.test_path, or {_DECLARE_PUBLIC}"
            _protect_holdout(trainer, "the records of data.test_fraction", advice)
    elif job.task.factory and isinstance(data, TaskData) and data.test and not job.privacy.public_holdout:
        _protect_holdout(trainer, "the task's validation data", _DECLARE_PUBLIC, is_evaluated=not is_split_off(data))
    budget.set_sampling(len(data.train), trainer.batch_size)
    has_same_data = job.data.changed == "refuse"
    if has_same_data:
        check_data(budget.ledger.content["fingerprint"], data.fingerprint)
    budget.ledger.content["fingerprint"] = {**data.fingerprint}
    trainer.state = {**trainer.state, "data": {}}  # the fingerprint has sums of single samples

    # Built-in models key all random numbers by the row of a sample. That of an image depends on the classes of others.
    needs_secret_key = job.has_own_model or job.data.source == "images"
    has_dropout = any("Dropout" in type(layer).__name__ for layer in trainer.engine.module.modules())
    if needs_secret_key and (has_dropout or job.model.pretrained):  # their masks had a public key, and were others
        budget.ledger.exclude_format_1()

    def draw(epoch: int, index: int) -> tuple[Indices, int]:
        step = epoch * trainer.train_loader.batches_per_epoch + index
        return budget.sample(step), budget.seed(step, "draws") if needs_secret_key else epoch

    trainer.train_loader.draw = draw
    dp_sgd = trainer.synchronizer.privacy = start_dp_sgd(
        run,
        budget,
        trainer.engine.module,
        _settings_of_gradients(job),
        has_user_code=bool(job.task.factory or job.model.factory),
        has_same_data=has_same_data,
    )
    run.at_end(dp_sgd.close)
    run.at_end(lambda: setattr(trainer.synchronizer, "privacy", None))
    budget.plan(trainer.total_steps)
    run.note(
        "privacy: training metrics and notes on the data are withheld. Not protected: data that are evaluated, the "
        "number of samples, and the names of columns, classes and categories"
    )
    if job.training.initial_weights:
        run.note(
            "privacy: epsilon does not cover training.initial_weights: if they were trained on the same records, add "
            "the epsilon and the delta of that run"
        )


def _protect_holdout(trainer: Trainer, records: str, advice: str, *, is_evaluated: bool = False) -> None:
    """Metrics have no noise, so they must not reach the weights, nor the choice among checkpoints."""
    schedulers = [callback for callback in trainer.callbacks if isinstance(callback, SchedulerSteps)]
    steered = {
        "checkpoint.keep_best": trainer.monitor.best,
        "training.early_stopping": trainer.training.early_stopping,
        "schedule.name=plateau": trainer.schedule.name == "plateau",
        "ReduceLROnPlateau": any(scheduler.follows_validation for scheduler in schedulers),
    }
    for name, is_used in steered.items():
        if is_used:
            raise SettingsError(f"{name} needs exact metrics of {records}, which count as private: {advice}")
    if not is_evaluated:
        trainer.state = {name: value for name, value in trainer.state.items() if name != "test_data"}  # their checksum
        trainer.test_loader = lambda _: None
        trainer.run.note(f"privacy: {records} are neither learned nor evaluated: {advice}")


def _settings_of_gradients(job: Job) -> dict[str, Any]:
    settings = job.model_dump(exclude={"run", "checkpoint", "privacy"})
    del settings["data"]["changed"]
    if job.schedule.name == "constant" and not job.task.factory:  # a longer run begins with the same steps
        del settings["training"]["epochs"], settings["training"]["max_steps"]
    return settings
