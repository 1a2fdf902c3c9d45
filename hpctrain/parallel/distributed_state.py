"""`DistributedState`: the weights and optimizer state of a distributed model between steps: to use, save or load."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain
from math import prod
from typing import TYPE_CHECKING, Protocol, cast

from hpctrain.parallel.division import Division
from hpctrain.parallel.loaded_boxes import Prefetch, loaded_boxes
from hpctrain.parallel.open_contexts import OpenContexts
from hpctrain.parallel.partial_state import PartsByName, in_whole_arrays, is_of, num_elsewhere, of_rank
from hpctrain.parallel.state import (
    Segment,
    StateSource,
    WholeState,
    full_state,
    names_held_first,
    sha256,
    sha256_on_rank_0,
)

if TYPE_CHECKING:
    from hpctrain.parallel.adapters.torch_state import TorchState
    from hpctrain.parallel.plan import Plan
    from hpctrain.parallel.trainable import LoopState, Trainable


class StateHolder(Protocol):
    """The members of a `Synchronizer` that hold the state of its model."""

    plan: Plan
    parts: PartsByName
    loop_state: LoopState | None
    division: Division
    serves_loop: bool

    @property
    def trainable(self) -> Trainable: ...


class DistributedState:
    """Each rank has a part of it, or a version of its own.

    Attributes:
        gathering: the contexts of `consensus` in which this rank has weights of others.
    """

    def __init__(self, synchronizer: StateHolder) -> None:
        self._synchronizer, self._division = synchronizer, synchronizer.division
        self._plan, self._trainable, self._parts = synchronizer.plan, synchronizer.trainable, synchronizer.parts
        self.gathering, self._agreeing = OpenContexts(), OpenContexts()

    def local(self) -> AbstractContextManager[object]:
        """Context in which optimizers have only what this rank has, as in a step."""
        return self._synchronizer.loop_state.local() if self._synchronizer.loop_state else nullcontext()

    @contextmanager
    def consensus(self, *, whole_layers: bool = True) -> Iterator[None]:
        """Context in which every rank has the same model, bit for bit: the current result of training. All ranks.

        Afterwards, ranks with their own weights and buffers have these again. Without `whole_layers` all ranks must
        compute together, as in a step: layers stay divided, and weights that gather themselves stay sharded.
        """
        weights = self._plan.weight_sync
        stay_sharded = weights.passes_are_collective and not whole_layers
        with (
            self._agreeing.entered(self._agreed),
            self.gathering.entered(nullcontext if stay_sharded else weights.materialized),
            self.gathering.entered(self._division.whole_layers if whole_layers else nullcontext),
        ):
            yield
            if stay_sharded and weights.on_demand:
                weights.on_demand.end_pass()

    @contextmanager
    def settled(self) -> Iterator[None]:
        """Context in which each rank has its part of the common model, with the changes of the loop. All ranks.

        It may be inside `consensus`.
        """
        with self.gathering.left(), self._division.stepping("hpctrain.state_dict()"), self._settled():
            yield

    @contextmanager
    def _settled(self) -> Iterator[None]:
        self._take_in_weights()
        with nullcontext() if self._agreeing else self._agreed():
            yield

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Context in which ranks may replace their parts of the state; the strategy starts again from it. All ranks."""
        with self.gathering.left(), self._agreeing.left(), self._division.stepping("hpctrain.load_state_dict()"):
            with self._settled():
                self._plan.world.comm.idle_barrier()  # no rank reads shared memory any more
            yield
            self._plan.weight_sync.start_again()
            self._plan.world.comm.idle_barrier()
            self._division.note_new_weights("loads a state")

    @contextmanager
    def updating(self, number: int) -> Iterator[None]:
        """Context in which a torch optimizer may change weights between steps, as it does in a step. All ranks."""
        action = "optimizer.train() or eval()"
        with self.gathering.left(), self._division.stepping(action):
            self._take_in_weights()
            with self._stored():
                with cast("TorchState", self._trainable.state).updating(number):
                    yield
                    self._trainable.restore_weights()
                    self._division.copy_updated()
                if not self._plan.weight_sync.has_replicas:
                    self._plan.weight_sync.after_step()
            self._division.note_new_weights(f"calls {action}")

    def _take_in_weights(self) -> None:
        self._trainable.take_in_weights()
        if self._plan.execution_mode.together and not self._plan.weight_sync.has_replicas:
            self._plan.weight_sync.before_step()  # ranks may have changed weights in shared memory

    @contextmanager
    def _agreed(self) -> Iterator[None]:
        """Same as `consensus`, but each rank has only its own part."""
        with self._plan.weight_sync.consensus(), self._trainable.agreed_buffers():
            yield

    @contextmanager
    def full_state(self) -> Iterator[Iterable[Segment]]:
        """The part of the current training state on this rank; together ranks have all of it. All ranks.

        If each rank has its own optimizer state, it is that of rank 0. Read it inside the context.
        """
        with self.settled() if self._synchronizer.serves_loop else self._agreed(), self._stored():
            yield self.whole_segments()

    @contextmanager
    def own_state(self) -> Iterator[None]:
        """Context in which `replica` and the state of the plan can be read. All ranks."""
        if self._synchronizer.serves_loop and self._plan.weight_sync.has_replicas:
            with self.gathering.left(), self._agreeing.left(), self._division.stepping("a checkpoint"), self._stored():
                self._take_in_weights()
                yield
        else:
            yield

    def _stored(self) -> AbstractContextManager[object]:
        return self._synchronizer.loop_state.stored() if self._synchronizer.loop_state else nullcontext()

    def whole_segments(self) -> Iterator[Segment]:
        """What `full_state` yields, in that context or in `settled`."""
        return in_whole_arrays(self._segments(), self._parts)

    def in_whole_model(self, segments: Iterable[Segment]) -> Iterator[Segment]:
        """Segments of this rank's arrays as those of the whole model, without copies of tied weights."""
        return in_whole_arrays((x for x in segments if not self.is_counted_elsewhere(x.name)), self._parts)

    def is_counted_elsewhere(self, name: str) -> bool:
        """Whether an array of the state belongs to tied weights that an earlier stage updates."""
        return is_of(self._division.tied_elsewhere, name)

    def _segments(self) -> Iterator[Segment]:
        """Same as `full_state`, with the arrays of the model on this rank."""
        has_optimizer = self._plan.axes["data"].rank == 0 or not self._plan.weight_sync.has_replicas
        of_model = self._trainable.state.segments()
        if not has_optimizer:
            of_model = (segment for segment in of_model if segment.kind == "model")
        segments = chain(of_model, self._plan.weight_sync.optimizer_state())
        return (its for its in segments if not self.is_counted_elsewhere(its.name))

    def load_full_state(self, source: StateSource, prefetch: Prefetch | None = None) -> None:
        """Load model and optimizers from `source`, which may have been written by any number of ranks. All ranks.

        Raises CheckpointError, on every rank, if it is of another model or optimizer.
        """
        world = self._plan.world
        with self.loading() if self._synchronizer.serves_loop else nullcontext(), self._stored():
            world.comm.idle_barrier()  # a slower rank may still read the node's copy of the weights
            own = of_rank(source, self._parts, self._plan.axes["pipeline"], self._trainable)
            if prefetch:
                prefetch(loaded_boxes(own, self._trainable, self._plan.weight_sync, self._parts))
            world.comm.idle_barrier()  # no rank uses shared weights any more
            # The state may fit one stage and not another. Then all raise, after waiting for ranks with shared memory.
            world.rank_group.each(lambda: self._load(own))

    def _load(self, source: StateSource) -> None:
        self._trainable.state.load(source)
        self._plan.weight_sync.load_optimizer_state(source)

    def of_stage(self) -> WholeState:
        """All arrays of this rank's part of the model, on each of its replicas; in `local`. All ranks."""
        with self._settled():
            return WholeState(self._plan.axes["data"], self._division.with_tied(self._segments()))

    def weights_sha256(self) -> str:
        """The hash of all weights and their names; it does not depend on how ranks divide them.

        All ranks, in `consensus`.

        Raises CommunicationError, on every rank, if ranks have different weights.
        """
        with self._division.stepping("the end of the run"), self._stored():
            self._division.check_tied()
            comm = self._plan.world.comm
            gathers = self._plan.weight_sync.passes_are_collective and not self._plan.parts
            whole = cast("TorchState", self._trainable.state).gathered_weights(comm.rank) if gathers else None
            if all(comm.gather_objects(getattr(self._plan.device_array, "is_cuda", False))):
                needed = self._compare_on_gpus()
                return sha256_on_rank_0(comm, whole or full_state(comm, needed))
            weights = (x for x in self._trainable.state.weights() if x.name not in self._division.tied_elsewhere)
            return sha256(comm, [*in_whole_arrays(weights, self._plan.parts)], whole)

    def _compare_on_gpus(self) -> Iterator[Segment]:
        """Compare the weights of ranks. The result copies those to the host that no earlier rank has. All ranks."""
        from hpctrain.parallel.adapters.torch_state import weights_on_host
        from hpctrain.torch_support.torch_checksums import weights_checksum

        stored = [*cast("TorchState", self._trainable.state).stored_weights()]
        dtypes = {segment.name: dtype for segment, dtype in stored}
        counted = (segment for segment, _ in stored if segment.name not in self._division.tied_elsewhere)
        segments = [*in_whole_arrays(counted, self._plan.parts)]
        names = names_held_first(self._plan.world.comm, segments, weights_checksum)
        return (weights_on_host(segment, dtypes[segment.name]) for segment in segments if segment.name in names)

    def num_weights(self) -> int:
        """Number of trained weights of the whole model. All ranks."""
        shapes = {
            name: shape
            for bucket in self._trainable.buckets
            for name, (_, shape) in zip(bucket.names, bucket.places, strict=True)
        }
        own = sum(prod(shape) for name, shape in shapes.items() if name not in self._division.tied_elsewhere)
        of_stages = self._plan.axes["pipeline"].comm.gather_objects((own, [*shapes]))
        trained = {name for _, names in of_stages for name in names}
        trained_parts = {name: parts for name, parts in self._plan.parts.items() if name in trained}
        return sum(count for count, _ in of_stages) + num_elsewhere(trained_parts)

    def replica(self) -> Iterable[Segment]:
        """State of model and optimizer that only this rank has; else nothing."""
        return self._trainable.state.segments() if self._plan.weight_sync.has_replicas else ()
