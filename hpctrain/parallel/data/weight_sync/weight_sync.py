"""`WeightSync`, the protocol of weight synchronisation, its base classes, and plain replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol, TypeVar

from hpctrain.base.composing import idle
from hpctrain.parallel.memory import private, private_arrays
from hpctrain.parallel.state import Segment, StateArrays, StateSource
from hpctrain.parallel.trainable import Bucket

T = TypeVar("T")


class WeightsOnDemand(Protocol):
    """Weights of a torch module that are only complete while its layers use them."""

    def watch(self, model: Any, places: Sequence[Any], weights: Sequence[Any], own: Sequence[Any]) -> None:
        """Free all weights except this rank's part, and gather them when they are used.

        Args:
            model: has the parameters.
            places: the `ParameterPlace` of each sharded parameter, all of them views of `weights`.
            weights: for each bucket, 1-D, whole.
            own: the part of each that this rank updates, 1-D in separate memory, possibly with more bits.
        """

    def drop(self, number: int) -> None:
        """A bucket has all its gradients, so this pass is not expected to use its weights again."""

    def end_pass(self) -> None:
        """A backward pass has ended: no module is computing any more."""

    def unwatch(self) -> None:
        """Undo `watch`. All ranks; the caller then gives the parameters their own memory."""


class WeightSync(Protocol):
    """Stores the weights, and gives all ranks the updated ones.

    Attributes:
        has_replicas: whether each rank has its own weights and optimizer state.
        passes_are_collective: whether every rank must make every pass, even without samples.
        has_optimizer_state: whether `optimizer_state` is all there is, and the model's optimizer has none.
    """

    has_replicas: bool
    passes_are_collective: bool
    has_optimizer_state: bool

    @property
    def on_demand(self) -> WeightsOnDemand | None:
        """Gathers weights for each use and frees them after it; None if they are permanent."""

    def gathered(self) -> AbstractContextManager[object]:
        """Context in which a stage of a pipeline has its weights for any number of passes. All ranks."""

    def materialized(self) -> AbstractContextManager[object]:
        """Context in which each rank has all current weights, and may make its own passes. All ranks."""

    def allocate(self, like: Any, lengths: Sequence[int]) -> Iterator[Any]:
        """Memory for the optimizer state of weights: 1-D arrays of zeros like `like`. All ranks."""

    def allocate_weights(self, like: Any, length: int) -> tuple[Any, Any]:
        """Memory for the weights of the next bucket, and the view of it that the model uses. All ranks.

        Changes by the owner appear in the view. Changes that model or user make to the view are copied to the weights
        before `before_step` returns, and count once, however many ranks have made the same change.
        """

    def share_masters(self, like: Any, length: int) -> tuple[Any, Any] | None:
        """Like `allocate_weights`, for the master weights of that bucket; None if ranks share no memory. All ranks."""

    def watch_changes(self, changed: Callable[[], None]) -> bool:
        """Let `before_step` call `changed` when it has copied changes from views. False if it cannot see them."""

    def loaded_part(self, weights: Any) -> slice:
        """The elements of a bucket that this rank loads from a checkpoint; ranks that share its memory divide it."""

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Set the buckets of the model. All ranks, once, before the first step.

        Their contents may still change until then, for example if a checkpoint is loaded.
        """

    def gather(self, value: T) -> list[T]:
        """The values of all ranks that share this memory, during set-up. All of those ranks."""

    def before_step(self) -> None:
        """Afterwards this rank may change the weights that it owns: no rank reads the old ones any more. All ranks.

        Raises ModelError if the ranks of a node have made different changes to a shared copy of the weights.
        """

    def after_step(self) -> None:
        """Afterwards every rank can read all weights: the same bits everywhere, or its own weights if it has some.

        All ranks that step together.
        """

    def skip_step(self) -> None:
        """Called if this rank makes no step, because its gradients are not finite. All ranks that step together."""

    def optimizer_state(self) -> Iterable[Segment]:
        """Optimizer state that this rank has outside the model's optimizer, with the names that it would have there."""

    def load_optimizer_state(self, source: StateSource) -> None:
        """Load that state from `source`. All ranks."""

    def consensus(self) -> AbstractContextManager[object]:
        """Context in which the weights on all ranks are the current result of training, with the same bits. All ranks.

        Afterwards a rank with its own weights has these again.
        """

    def start_again(self) -> None:
        """All ranks have loaded the same weights, after a `consensus`: forget what belongs to the old ones."""

    def common(self) -> Sequence[slice]:
        """For each bucket, the slice that can be compared between ranks after a step.

        Ranks that return equal slices must have bitwise identical weights there. Slices are empty if ranks have their
        own weights and have not just averaged them.
        """

    def metrics(self) -> dict[str, float]:
        """Numbers that are reported with an evaluation, by name, after the last `consensus`."""

    def state(self) -> StateArrays:
        """State of this rank that later steps depend on, by name, for a checkpoint. Copies nothing."""

    def load_state(self, state: StateArrays) -> None:
        """Restore a `state`; raises CheckpointError if it does not fit."""

    def report(self) -> dict[str, Any]:
        """Additional entries for the summary of a run, as numbers and strings for JSON. All ranks."""

    def close(self) -> None:
        """Release resources of MPI; arrays are freed with their last reference. All ranks, after `consensus`."""


class StatelessWeightSync:
    """Default implementations of `WeightSync`."""

    passes_are_collective = False
    has_optimizer_state = False
    _buckets: Sequence[Bucket] = ()

    @property
    def on_demand(self) -> WeightsOnDemand | None:
        """None: weights are permanent."""
        return None

    @idle
    def gathered(self) -> AbstractContextManager[object]:
        """Does nothing: weights are permanent, or gather themselves."""
        return nullcontext()

    def materialized(self) -> AbstractContextManager[object]:
        """Does nothing: all weights are always present."""
        return nullcontext()

    def share_masters(self, like: Any, length: int) -> tuple[Any, Any] | None:
        """None: each owner keeps its own."""
        return None

    def watch_changes(self, changed: Callable[[], None]) -> bool:
        """False: the model uses the weights themselves."""
        return False

    def loaded_part(self, weights: Any) -> slice:
        """All of them."""
        return slice(0, len(weights))

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Keeps them for the other methods."""
        self._buckets = buckets

    def common(self) -> Sequence[slice]:
        """Empty: each rank has weights of its own."""
        return [slice(0, 0)] * len(self._buckets)

    def metrics(self) -> dict[str, float]:
        """Empty."""
        return {}

    def skip_step(self) -> None:
        """Does nothing."""

    def start_again(self) -> None:
        """Does nothing: only the weights matter."""

    def optimizer_state(self) -> Iterable[Segment]:
        """Empty: the optimizer has its own state."""
        return ()

    def load_optimizer_state(self, source: StateSource) -> None:
        """Does nothing: the optimizer has its own state."""

    def state(self) -> StateArrays:
        """Empty: only the weights matter."""
        return {}

    def load_state(self, state: StateArrays) -> None:
        """Does nothing."""

    def report(self) -> dict[str, Any]:
        """Empty."""
        return {}

    def close(self) -> None:
        """Does nothing: there are only arrays."""


class PrivateWeights:
    """Base of every `WeightSync` with weights in private memory."""

    def allocate(self, like: Any, lengths: Sequence[int]) -> Iterator[Any]:
        """Allocates private memory."""
        return private_arrays(like, lengths)

    def allocate_weights(self, like: Any, length: int) -> tuple[Any, Any]:
        """Allocates private memory, and returns it twice."""
        weights = private(like, length)
        return weights, weights

    def gather(self, value: T) -> list[T]:
        """Only the value of this rank."""
        return [value]

    @idle
    def before_step(self) -> None:
        """Does nothing: no other rank reads these weights."""


class OneModel(StatelessWeightSync):
    """Base for strategies in which all ranks have the same weights after each step."""

    has_replicas = False

    def consensus(self) -> AbstractContextManager[object]:
        """Does nothing: all ranks have the same weights."""
        return nullcontext()

    def common(self) -> Sequence[slice]:
        """All weights."""
        return [slice(0, len(bucket.weights)) for bucket in self._buckets]


class ReplicatedWeights(PrivateWeights, OneModel):
    """Implements `WeightSync`: every rank makes the same update with the same gradients. Bytes sent: 0."""

    @idle
    def after_step(self) -> None:
        """Does nothing: every rank has updated all weights."""
