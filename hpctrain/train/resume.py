"""Resuming: continue an earlier run from its checkpoint."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.weights import EMA
from hpctrain.comm.communicator import Communicator
from hpctrain.data.fingerprint import TOKENIZER, differences, differences_in_files
from hpctrain.data.first_release import as_first_release, check_class_order
from hpctrain.errors import CheckpointMismatchError, DataError, SettingsError
from hpctrain.job.record import JobRecord
from hpctrain.job.settings import Data, Optimizer
from hpctrain.job.unused import missing_kind
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.train.trainer import Trainer

log = logging.getLogger("hpctrain")

_POSITION = ("seed", "batch_size", "samples", "shuffle", "split_seed", "test_fraction", "optimizer")
_OF_SWEEPS = ("optimizer.", "schedule.", "model.")
_SELECTED_BY = ("split", "split_column", "drop_last")
_PREPARED_BY = (
    "features",
    "categories",
    "target",
    "scale",
    "normalize",
    "normalize_per",
    "normalize_targets",
    "channels",
)
"""Settings of the data that change the inputs of the model."""


def first_release_settings(
    data: Data, optimizer: Optimizer, record: JobRecord | None, checkpoint: Checkpoint, comm: Communicator
) -> dict[str, Data | Optimizer]:
    """The sections that change to follow the rules of the first release, if that wrote the checkpoint. All ranks.

    Such a checkpoint does not say how data were prepared, so this is compared with the record. Raises InputError.
    """
    if not _is_of_first_release(checkpoint):
        return {}

    def adapted() -> dict[str, Data | Optimizer]:
        now = as_first_release(data)
        if record is None:
            decay = {"weight_decay": 0.0} if optimizer.weight_decay == "auto" else {}
            return {"data": now, "optimizer": optimizer.model_copy(update=decay)}
        before = as_first_release(record.job().data.model_copy(update={"path": data.path}))
        _check_position(before.model_dump(), _prepared_by(now))
        return {"data": now}

    ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
    return ranks.collect(lambda: {} if comm.rank else adapted())[0]  # only one rank reads the files


def with_order_of(data: Data, checkpoint: Checkpoint) -> Data:
    """The settings with the order that the run began with, also if its record is gone. Raises SettingsError."""
    order = checkpoint.state.get("order", data.order)  # `resume` refuses the checkpoint of a script
    if "order" in data.model_fields_set:
        _check_position({"data.order": order}, {"data.order": data.order})
    if "chunk_order" in checkpoint.state and "chunk_order" not in data.model_fields_set:
        data = data.model_copy(update={"chunk_order": checkpoint.state["chunk_order"]})
    return data.model_copy(update={"order": order})


def _is_of_first_release(checkpoint: Checkpoint) -> bool:
    return "data" not in checkpoint.state  # the fingerprint


def resume(
    trainer: Trainer, checkpoint: Checkpoint, *, changed: str = "refuse", is_newest: bool = False
) -> tuple[str, ...]:
    """Continue the run of a checkpoint with this trainer; returns notes for the user. All ranks.

    `changed`: the setting data.changed. `is_newest`: see `Trainer.start_at`.
    """
    now = trainer.state
    fixed = {key: now[key] for key in (*_POSITION, *_SELECTED_BY, *_PREPARED_BY) if key in now}
    if fixed.get("normalize_targets") == "auto":  # it has followed the checkpoint
        del fixed["normalize_targets"]
    _check_position(checkpoint.state, fixed)
    if changed == "refuse" and _is_of_first_release(checkpoint):
        check_class_order(trainer.data.preparation)
    elif changed == "refuse":
        check_data(checkpoint.state["data"], trainer.data.fingerprint)
    notes = _check_lanes(trainer, checkpoint, changed)
    if edited := differences_in_files(checkpoint.state.get("data", {}), trainer.data.fingerprint):
        notes += (
            warning(
                "resume-other-samples", f"the data have changed since step {checkpoint.step}: {listed(edited)} differ"
            ),
        )
    if trainer.model_state:
        notes += trainer.model_state.load(checkpoint, checkpoint.state)
    trainer.run.tracked.end_restoring()
    if (average := trainer.average) and checkpoint.names(EMA):
        trainer.run.session.world.ranks.each(lambda: average.load(checkpoint))
    elif average:
        notes += ("the checkpoint has no moving average of the weights: it begins with the next step",)
    checkpoint.release()
    trainer.start_at(checkpoint.step, checkpoint.state, is_newest=is_newest)
    log.info("continues from %s", checkpoint.path)
    return notes


@contextmanager
def explaining_other_engine(loaded: LoadedJob, checkpoint: Checkpoint) -> Iterator[None]:
    """Context for `resume`. Both kinds of engines name their weights alike, but not the state of their optimizers."""
    try:
        yield
    except CheckpointMismatchError as error:
        now = loaded.job.model.engine
        before = loaded.record.settings.get("model.engine", now) if loaded.record else now
        if (before == "torch") == (now == "torch"):
            raise
        raise CheckpointMismatchError(
            f"model.engine was {before} and is {now}, but torch stores the optimizer's state differently from numpy "
            f"and cupy. Restore model.engine={before}, or start a new run from these weights in another run.dir, with "
            f"training.initial_weights={checkpoint.path}"
        ) from error


def _check_lanes(trainer: Trainer, checkpoint: Checkpoint, changed: str) -> tuple[str, ...]:
    """Raise DataError if an epoch that has begun would go on in another order of chunks; else return notes."""
    if checkpoint.state.get("lanes") == trainer.state.get("lanes"):
        return ()
    cause = "data.chunk_order, the chunks of the data or data.shuffle_bytes have changed, which gives another order"
    if checkpoint.step % trainer.train_loader.batches_per_epoch == 0:
        return (f"{cause} from this epoch on",)
    effect = "the rest of this epoch repeats some samples and omits others"
    if changed == "refuse":
        raise DataError(f"{cause}. Restore them, or set data.changed=accept: then {effect}")
    return (warning("resume-other-order", f"{cause}: {effect}"),)


def position_keys(data: Data, seed: int, optimizer: str, batch_size: int, num_samples: int) -> dict[str, Any]:
    """Settings that must not change when a run is resumed.

    Otherwise a step number would mean another position in the data, or weights would get other inputs than they were
    trained with.
    """
    position = seed, batch_size, num_samples, data.shuffle, data.split_seed, data.test_fraction, optimizer
    selection = {key: getattr(data, key) for key in _SELECTED_BY}
    return {**dict(zip(_POSITION, position, strict=True)), "order": data.order, **selection, **_prepared_by(data)}


def _prepared_by(data: Data) -> dict[str, Any]:
    """Those of `_PREPARED_BY` that have an effect on these data."""
    values = {f"data.{key}": value for key, value in data}
    return {key: values[f"data.{key}"] for key in _PREPARED_BY if not missing_kind(f"data.{key}", values.get)}


def _check_position(state: Mapping[str, Any], here: Mapping[str, Any]) -> None:
    """Raise SettingsError if the checkpoint's step number would mean another position in the data than here."""
    differ = [
        f"{name} was {state.get(name)} and is {here[name]}"
        for name in here
        if state.get(name, here[name] if name in _PREPARED_BY else None) != here[name]  # older checkpoints lack it
    ]
    if differ:
        if len(differ) == 1 and differ[0].startswith("samples") and here.get("split", "random") != "random":
            differ[0] += (
                f", because the data have changed: with data.split={here['split']}, one edited value can do that"
            )
        size = state.get("batch_size")
        same = f" (training.batch_per_rank=0 training.batch_size={size} is the same on any number of ranks)"
        keep = ", from these weights with training.initial_weights" * differ[0].startswith("samples")
        raise SettingsError(
            f"the run cannot be continued with other data, batches or optimizer: {'; '.join(differ)}. Restore "
            f"the previous values{same if size != here.get('batch_size') else ''}, or start again in another "
            f"run.dir{keep}"
        )


def check_data(before: Mapping[str, Any], now: Mapping[str, Any]) -> None:
    """Raise DataError if the fingerprint of the data differs from that of the run so far."""
    found = differences(before, now)
    if "tokens" in found and before.get(TOKENIZER) not in (None, now.get(TOKENIZER)):
        raise DataError(
            "the tokenizer of model.pretrained has changed (tokenizer.json, or a special token such as eos_token), and "
            "the tokens differ. Restore it, set data.changed=accept to continue with the new tokens, or start again in "
            "another run.dir"
        )
    if found:
        raise DataError(
            f"the training data have changed: {listed(found)} differ. Restore the original data, set "
            "data.changed=accept to continue with the new ones, or start again in another run.dir"
        )


def check_same_task(loaded: LoadedJob, trainer: Trainer, checkpoint: Checkpoint) -> tuple[str, ...]:
    """Raise SettingsError if the run was trained for another task, such as another fold; else return notes.

    A run may train on with other arguments, such as another rate. But another fold has been trained on the validation
    data, and a run without a step left would pass for the result of the new arguments.
    """
    start, stated = loaded.start, loaded.start.request.statement
    if start.run is None or start.source:
        return ()
    names = stated.other_arguments(start.run.statement)
    if "task.options" in loaded.changes:
        names.append("task.options")
    test_data = trainer.data.test_fingerprint
    has_other_data = checkpoint.state.get("test_data", test_data) != test_data
    # The same script may pass a time or a temporary path, which differs at each launch.
    is_over = checkpoint.step >= trainer.total_steps and not (start.is_same_command and start.request.is_restart)
    is_guessed = bool(stated.task) and not start.request.run.dir  # `fit` has taken the newest run
    settings = [name for name in loaded.changes if name.startswith(_OF_SWEEPS)]
    if names:
        difference, is_refused = f"other arguments of the task ({listed(names)})", has_other_data or is_over
        if is_refused:
            difference += ", and other validation data" if has_other_data else ", and has no step left"
    elif has_other_data:  # a fold may also be an attribute, or a global variable
        difference, is_refused = "other validation data", is_guessed and start.run.status == "completed"
    elif settings and is_guessed and is_over:
        difference, is_refused = f"other settings ({listed(settings)}), and has no step left", True
    else:
        return ()
    message = f"the run in {start.run.path} was trained with {difference}"
    if is_refused and loaded.job.data.changed == "refuse":
        raise SettingsError(f"{message}: give this task its own run.dir, or set data.changed=accept to take that model")
    if has_other_data and not (loaded.job.run.checks and "sample_digests" in checkpoint.state):  # else a check warns
        return (warning("resume-other-samples", message),)
    return (message,)
