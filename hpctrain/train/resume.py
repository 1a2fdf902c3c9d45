"""Resuming: continue an earlier run from its checkpoint."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.checkpoint.reader import Checkpoint, newest, read
from hpctrain.comm.communicator import Communicator
from hpctrain.data.fingerprint import differences
from hpctrain.data.first_release import as_first_release, check_class_order
from hpctrain.errors import CheckpointError, DataError, SettingsError
from hpctrain.formatting import listed
from hpctrain.job.record import JobRecord
from hpctrain.job.settings import Data, Optimizer
from hpctrain.job.unused import missing_kind
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.shards import Slices
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.checkpoint_saver import own_kind
from hpctrain.train.trainer import Trainer

log = logging.getLogger("hpctrain")

_POSITION = ("seed", "batch_size", "samples", "shuffle", "split_seed", "test_fraction", "optimizer")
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


def find_checkpoint(resume: str, run_dir: RunDir, comm: Communicator) -> tuple[Checkpoint | None, tuple[str, ...]]:
    """The checkpoint to continue from, the same on every rank, and notes for the user about others. All ranks.

    With "auto" and no checkpoint, training starts from the beginning. Raises CheckpointError, on every rank, if there
    are checkpoints but none can be read, or the requested one cannot be read.
    """
    if resume == "no":
        if comm.gather_objects(comm.rank == 0 and run_dir.has_checkpoint)[0]:
            raise SettingsError(
                f"{run_dir.path} already holds checkpoints of a run: continue it with run.resume=auto, "
                "or give another run.dir"
            )
        return None, ()
    if resume != "auto":
        return read(Path(resume), comm), ()
    checkpoint, problems = newest(run_dir.storage, comm)
    if checkpoint is None and problems:
        raise CheckpointError("no readable checkpoint: " + "; ".join(problems))
    if checkpoint is None:
        return None, (f"there is no checkpoint in {run_dir.path} yet: the run starts from the beginning",)
    return checkpoint, tuple(problems)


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


def _is_of_first_release(checkpoint: Checkpoint) -> bool:
    return "data" not in checkpoint.state  # the fingerprint


def resume(
    trainer: Trainer, checkpoint: Checkpoint, *, changed: str = "refuse", is_newest: bool = False
) -> tuple[str, ...]:
    """Continue the run of a checkpoint with this trainer; returns notes for the user. All ranks.

    `changed`: the setting data.changed. `is_newest`: see `Trainer.start_at`.
    """
    now = trainer.saver.state
    _check_position(checkpoint.state, {key: now[key] for key in (*_POSITION, *_PREPARED_BY) if key in now})
    if changed == "refuse" and _is_of_first_release(checkpoint):
        check_class_order(trainer.data.preparation)
    elif changed == "refuse":
        _check_data(checkpoint.state["data"], trainer.data.fingerprint)
    notes = load(checkpoint, trainer.synchronizer, trainer.parallel.strategy)
    trainer.start_at(checkpoint.step, checkpoint.state.get("epoch", {}), is_newest=is_newest)
    log.info("continues from %s", checkpoint.path)
    return notes


def load(checkpoint: Checkpoint, synchronizer: Synchronizer, strategy: str) -> tuple[str, ...]:
    """Load a checkpoint of any job with this model; returns notes for the user, the same on every rank. All ranks.

    State that belongs to a single rank is restored if the number of ranks and the strategy are the same; state of a
    node, if ranks are also on the same nodes. Raises CheckpointError if the checkpoint is of another model, or if such
    state does not fit.
    """
    group = synchronizer.plan.world
    before = checkpoint.state.get("world_size"), checkpoint.state.get("strategy")
    if not any(name.startswith("rank-") for name in checkpoint.arrays):
        synchronizer.load_full_state(checkpoint)
        return ()
    cut = synchronizer.plan.parts_checksum(synchronizer.trained)
    if before != (group.size, strategy) or checkpoint.state.get("cut", "") != cut:
        synchronizer.load_full_state(checkpoint)
        return (
            f"continues from the model alone: the state of single ranks ({before[0]} ranks, {before[1]}) does not fit "
            f"{group.size} ranks with {strategy}{', each with its part of the model' if cut else ''}",
        )
    if checkpoint.state.get("nodes", []) != synchronizer.plan.nodes_of_state():
        synchronizer.load_full_state(checkpoint)
        return ("continues with compression errors of zero: those of the checkpoint belong to other ranks or nodes",)
    own = StateOfKind(checkpoint, own_kind(group.rank))
    synchronizer.load_full_state(own if synchronizer.plan.weight_sync.has_replicas else checkpoint)
    kept = [name for name in own.arrays if name.startswith("strategy/")]
    synchronizer.plan.load_state({name.removeprefix("strategy/"): own.read(name) for name in kept})
    return _note_what_is_left(checkpoint, synchronizer)


def _note_what_is_left(checkpoint: Checkpoint, synchronizer: Synchronizer) -> tuple[str, ...]:
    """Older versions saved the state of parameter servers by rank, not together with the model."""
    if not any("/strategy/weight_sync/" in name for name in checkpoint.arrays) or synchronizer.plan.weight_sync.state():
        return ()
    return (
        "the checkpoint is of an older version, which stored the optimizer's state by rank: the run continues with the "
        "weights, and a new state of the optimizer",
    )


class StateOfKind:
    """Implements `StateSource`: the arrays of one kind in a checkpoint, with names that omit the kind."""

    def __init__(self, checkpoint: Checkpoint, kind: str) -> None:
        self._checkpoint = checkpoint
        self._kind = kind
        self.arrays = {name: checkpoint.arrays[f"{kind}/{name}"] for name in checkpoint.names(kind)}

    def read(self, name: str, slices: Slices | None = None) -> np.ndarray:
        """Reads from the checkpoint."""
        return self._checkpoint.read(f"{self._kind}/{name}", slices)


def position_keys(data: Data, seed: int, optimizer: str, batch_size: int, num_samples: int) -> dict[str, Any]:
    """Settings that must not change when a run is resumed.

    Otherwise a step number would mean another position in the data, or weights would get other inputs than they were
    trained with.
    """
    position = seed, batch_size, num_samples, data.shuffle, data.split_seed, data.test_fraction, optimizer
    return {**dict(zip(_POSITION, position, strict=True)), **_prepared_by(data)}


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
        size = state.get("batch_size")
        same = f" (training.batch_per_rank=0 training.batch_size={size} is the same on any number of ranks)"
        raise SettingsError(
            f"the run cannot be continued with other data, batches or optimizer: {'; '.join(differ)}. Restore "
            f"the previous values{same if size != here.get('batch_size') else ''}, or start again in another "
            "run.dir"
        )


def _check_data(before: Mapping[str, Any], now: Mapping[str, Any]) -> None:
    """Raise DataError if the fingerprint of the data differs from that of the run so far."""
    if found := differences(before, now):
        raise DataError(
            f"the training data have changed: {listed(found)} differ. Restore the original data, set "
            "data.changed=accept to continue with the new ones, or start again in another run.dir"
        )
