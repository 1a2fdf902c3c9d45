"""A distributed model and its optimizers in a checkpoint: each rank writes and reads only its part.

model/... optimizer/...             as one process would hold them
rank-0003/strategy/...              errors made by compression, outer momentum, ...
rank-0003/model/... optimizer/...   if each rank has its own weights

The names of each further model of a run begin with its own: "critic.model/...".
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from hpctrain.arrays.library import OnHost
from hpctrain.base.notes import warning
from hpctrain.checkpoint.node_memory import NodeSnapshot
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.snapshot import CheckpointSnapshot, take_snapshot
from hpctrain.checkpoint.weights import EMA
from hpctrain.comm.solo import Solo
from hpctrain.layout.blocks import block
from hpctrain.layout.shards import Slices
from hpctrain.parallel.data.weight_partition import NodeSlices
from hpctrain.parallel.state import Segment, shards
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.save_layout import SaveLayout
from hpctrain.run.saving.state_tree import Arrays
from hpctrain.run.saving.tracked_format import digest_of

_LOSS_SCALE = "rank-0000/strategy/precision/loss_scale"
# What ranks have told each other about a model holds for as long as it is distributed in this way.
_RANK_LAYOUTS: WeakKeyDictionary[Synchronizer, dict[str, Any]] = WeakKeyDictionary()
_SAVE_LAYOUTS: WeakKeyDictionary[Synchronizer, SaveLayout] = WeakKeyDictionary()


@dataclass(frozen=True)
class ModelState:
    """All ranks call each method.

    Attributes:
        prefix: of the names of its arrays.
        constants: the arrays of a frozen base, which are not saved.
    """

    synchronizer: Synchronizer
    prefix: str = ""
    constants: Collection[str] = ()

    def layout(self) -> dict[str, Any]:
        """What must be the same for a rank to continue with its own state."""
        if self.synchronizer not in _RANK_LAYOUTS:
            _RANK_LAYOUTS[self.synchronizer] = self._find_layout()
        return dict(_RANK_LAYOUTS[self.synchronizer])

    def _find_layout(self) -> dict[str, Any]:
        plan = self.synchronizer.plan
        return {
            "world_size": plan.world.size,
            "strategy": self.synchronizer.strategy,
            "cut": plan.parts_checksum(self.synchronizer.trained),
            "nodes": plan.nodes_of_state(),
            **({"node_sums": True} if plan.has_errors_of_node_sums() else {}),
            **({"channels_last": permuted} if (permuted := self._permuted()) else {}),
        }

    def _permuted(self) -> list[str]:
        """Names of the parameters that do not lie in C order in their buckets, on any stage."""
        buckets = self.synchronizer.trainable.buckets
        own = [name for bucket in buckets for name, order in zip(bucket.names, bucket.orders, strict=True) if order]
        return sorted(set().union(*self.synchronizer.plan.axes["pipeline"].comm.gather_objects(own)))

    def snapshots(self) -> Snapshots:
        """The state of this rank alone, and then its part of the common state.

        If each rank has its own weights, their mean takes their place for the second.
        """
        synchronizer = self.synchronizer
        weights = [f"model/{name}" for name in synchronizer.trained]
        with synchronizer.state.own_state():
            own = self._prefixed(self._own_segments())
            if own:  # most strategies have none
                yield self._own_snapshot(own, [f"{self.prefix}{self._own_kind}/{name}" for name in weights])
            del own  # it may be a copy
        layout = _SAVE_LAYOUTS.setdefault(synchronizer, SaveLayout())
        with synchronizer.state.full_state() as segments:
            common = self._prefixed(self._without_constants(segments))
            yield layout.snapshot(synchronizer.plan.world.comm, common, [self.prefix + name for name in weights])

    def checksum(self) -> int:
        """Of all arrays that this rank holds, also those that another one would save; of shared ones, its part."""
        state = self.synchronizer.state
        with state.own_state():
            own = _digest_of(self._own_segments())
        with state.full_state() as segments:
            parts = [*self._divided_on_node(self._without_constants(segments))]
            return hash((own, _digest_of(part for part, _ in parts), *(address for _, address in parts)))

    def _divided_on_node(self, segments: Iterable[Segment]) -> Iterator[tuple[Segment, int]]:
        """The checksums of all ranks are compared together, so a node's memory needs to be summed only once.

        Each part comes with the address of its array, because a rank may have put a tensor of its own in that place.
        """
        plan, trained = self.synchronizer.plan, {f"model/{name}" for name in self.synchronizer.trained}
        slices = plan.partition
        if not isinstance(slices, NodeSlices) or plan.weight_sync.has_replicas:
            yield from ((segment, 0) for segment in segments)
            return
        for segment in segments:
            values = segment.values
            if values.ndim and (segment.kind != "model" or segment.name in trained):
                rows = block(len(values), slices.local_size, slices.local_rank)
                yield replace(segment, values=values[rows]), values.data_ptr() if hasattr(values, "data_ptr") else 0
            else:
                yield segment, 0

    def _without_constants(self, segments: Iterable[Segment]) -> Iterator[Segment]:
        return (segment for segment in segments if segment.name not in self.constants)

    def _prefixed(self, segments: Iterable[Segment]) -> list[Segment]:
        if not self.prefix:
            return [*segments]
        return [replace(segment, name=self.prefix + segment.name) for segment in segments]

    def _own_snapshot(self, segments: Iterable[Segment], weights: Collection[str]) -> CheckpointSnapshot:
        """No other rank has arrays of this kind, so there is nothing to agree on."""
        snapshot = take_snapshot(Solo(), shards(Solo(), segments), weights)
        owners = (self.synchronizer.plan.world.rank,)
        return replace(snapshot, held=[(replace(shard, owners=owners), values) for shard, values in snapshot.held])

    @property
    def _own_kind(self) -> str:
        return f"rank-{self.synchronizer.plan.world.rank:04d}"

    def _own_segments(self) -> Iterator[Segment]:
        for name, array in self.synchronizer.plan.state().items():
            yield Segment(f"{self._own_kind}/strategy/{name}", array.shape, 0, array)
        for segment in self._without_constants(self.synchronizer.state.replica()):
            yield replace(segment, name=f"{self._own_kind}/{segment.name}")

    def _saved_by_others(self, names: Iterable[str]) -> list[str]:
        """Arrays of which this rank may load more than it saves: weights with sharded master copies, and tied ones."""
        synchronizer = self.synchronizer
        whole = () if synchronizer.plan.weight_sync.on_demand else {f"model/{name}" for name in synchronizer.trained}
        return [self.prefix + name for name in names if name in whole or synchronizer.state.is_counted_elsewhere(name)]

    def load(self, checkpoint: Checkpoint, layout: Mapping[str, Any]) -> tuple[str, ...]:
        """Load a checkpoint of any run with this model; returns notes for the user, the same on every rank.

        `layout`: of the run that wrote it. State that belongs to a single rank is restored if the number of ranks and
        the strategy are the same; state of a node, if ranks are also on the same nodes. Raises CheckpointError if the
        checkpoint is of another model, or if such state does not fit.
        """
        synchronizer, now = self.synchronizer, self.layout()
        common = ArraysBelow(checkpoint, self.prefix)
        of_base = checkpoint.base.arrays if checkpoint.base else {}
        if isinstance(checkpoint, NodeSnapshot):
            of_others = [*self._saved_by_others(common.arrays.keys() - of_base), *self._loss_scale_in(common)]
            checkpoint.fetch(of_others, synchronizer.plan.world.comm)
        if not any(name.startswith("rank-") for name in common.arrays):
            self._load_arrays(checkpoint, common)
            return ()
        if any(layout.get(key, "") != now[key] for key in ("world_size", "strategy", "cut")):
            self._load_common(checkpoint, common)
            return _note_on_dropped(
                common,
                f"the state of single ranks ({layout.get('world_size')} ranks, {layout.get('strategy')}) does not fit "
                f"{now['world_size']} ranks with {now['strategy']}"
                + (", each with its part of the model" if now["cut"] else ""),
            )
        by_rank = "node_sums" in now and not layout.get("nodes")
        if not by_rank and any(layout.get(key, []) != now.get(key, []) for key in ("nodes", "node_sums")):
            self._load_common(checkpoint, common)
            return (
                "continues with compression errors of zero: those of the checkpoint belong to other ranks or nodes",
            )
        by_buckets = any("/strategy/" in name and "/strategy/precision/" not in name for name in common.arrays)
        if by_buckets and layout.get("channels_last") != now.get("channels_last"):
            self._load_common(checkpoint, common)
            return _note_on_dropped(common, "the state of single ranks is of weights in another memory format")
        plan, own = synchronizer.plan, ArraysBelow(checkpoint, f"{self.prefix}{self._own_kind}/", of_base)
        kept = [name for name in own.arrays if name.startswith("strategy/")]
        self._load_arrays(checkpoint, own if plan.weight_sync.has_replicas else common, [*map(own.stored_name, kept)])
        plan.load_state({name.removeprefix("strategy/"): own.read(name) for name in kept}, by_rank=by_rank)
        if any("/strategy/weight_sync/" in name for name in common.arrays) and not plan.weight_sync.state():
            return _lost(
                "the checkpoint is of an older version, which stored the optimizer's state by rank: the run continues "
                "with the weights, and a new state of the optimizer",
            )
        return ()

    def _loss_scale_in(self, common: ArraysBelow) -> list[str]:
        """The stored name of rank 0's loss scale, if the checkpoint has one."""
        return [common.stored_name(_LOSS_SCALE)] if _LOSS_SCALE in common.arrays else []

    def _load_common(self, checkpoint: Checkpoint, common: ArraysBelow) -> None:
        """Load what fits any ranks. Each rank has stored the loss scale, but it does not depend on their number."""
        names = self._loss_scale_in(common)
        self._load_arrays(checkpoint, common, names)
        if names:
            self.synchronizer.plan.precision.load_state({"loss_scale": common.read(_LOSS_SCALE)})

    def _load_arrays(self, checkpoint: Checkpoint, source: ArraysBelow, later: Collection[str] = ()) -> None:
        """`later`: further arrays of the checkpoint that this rank will read whole."""

        def prefetch(boxes: Iterable[tuple[str, Slices]]) -> None:
            of_model = ((name, box) for name, box in boxes if name.partition("/")[0] in ("model", "optimizer", EMA))
            stored = [(source.stored_name(name), box) for name, box in of_model]
            checkpoint.prefetch([*stored, *((name, None) for name in later)])

        self.synchronizer.state.load_full_state(source, prefetch)


def _note_on_dropped(common: ArraysBelow, reason: str) -> tuple[str, ...]:
    """Say what a run keeps if the state of single ranks does not fit it; nothing if that was only the loss scale."""
    of_ranks = {name.partition("/")[2] for name in common.arrays if name.startswith("rank-")}
    dropped = [name for name in of_ranks if not name.startswith("strategy/precision/")]
    if not dropped:
        return ()
    if any(name.startswith("model/") for name in dropped):  # each rank had its own weights
        return _lost(f"continues from the model alone, with the optimizer's state of rank 0 on all ranks: {reason}")
    if all(name.startswith("strategy/gradient_sync/") for name in dropped):
        return _lost(f"continues with the weights and the optimizer's state, but compression errors of zero: {reason}")
    return _lost(f"continues from the model alone: {reason}")


def _lost(text: str) -> tuple[str]:
    return (warning("resume-lacks-state", text),)


def _digest_of(segments: Iterable[Segment]) -> tuple[tuple[str, ...], bytes]:
    arrays: Arrays = {str(segment.place): OnHost(segment.values) for segment in segments}
    return tuple(arrays), digest_of(arrays)


class ArraysBelow:
    """Implements `StateSource`: the arrays of a checkpoint whose names begin with a prefix, by the rest of these."""

    def __init__(self, checkpoint: Checkpoint, prefix: str, others: Collection[str] = ()) -> None:
        """`others`: further arrays, which keep their names."""
        self._checkpoint, self._prefix = checkpoint, prefix
        self._others = others
        names = (name for name in checkpoint.arrays if name.startswith(prefix) or name in others)
        self.arrays = {name.removeprefix(prefix): checkpoint.arrays[name] for name in names}

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        """Reads from the checkpoint."""
        return self._checkpoint.read(self.stored_name(name), slices, out)

    def expect_second_read(self, start: str) -> None:
        """See `Checkpoint.expect_second_read`: for the arrays whose names have this start."""
        for name in self.arrays:
            if name.startswith(start):
                self._checkpoint.expect_second_read(self.stored_name(name))

    def stored_name(self, name: str) -> str:
        """The name of an array in the checkpoint."""
        return name if name in self._others else self._prefix + name
