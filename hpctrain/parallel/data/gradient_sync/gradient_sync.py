"""`GradientSync`, the protocol of gradient synchronisation, its base classes, and gradient accumulation on a rank."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

from hpctrain.base.composing import idle
from hpctrain.collectives.group import Group
from hpctrain.comm.background import BackgroundTask, BackgroundWorker, Condition
from hpctrain.comm.communicator import Steps
from hpctrain.parallel.data.gradient_sync.device_bucket_queue import DeviceBucketQueue
from hpctrain.parallel.memory import private
from hpctrain.parallel.state import StateArrays
from hpctrain.parallel.trainable import Notes, Places, Trainable

T = TypeVar("T")
NUM_CHANNELS = 4  # ranks that compute answer late; several channels keep the link between nodes busy meanwhile
# On four hosts with 100 Mbit/s, a step with 4 MB of gradients took 781 ms with one bucket, and 702 with 16.
BUCKETS_IN_BACKWARD = 16
BUCKETS_ON_DEVICE = 4  # three quarters of a small model are sent during backward, in few launches
POLL_SECONDS = 1e-3  # of an all-reduce during backward, from which each poll takes time


class TemporaryBuffers(Protocol):
    """Gradient buffers that exist only from the first gradient of their bucket until they have been exchanged.

    Attributes:
        last_for_step: whether all passes of a step are summed in one buffer, which is sent in the last pass; otherwise
            each pass has its own.
    """

    last_for_step: bool

    def open(self, number: int, like: Any, *, zeros: bool = True) -> Any:
        """The gradient buffer for the whole bucket, 1-D; a new one may contain `zeros`, and has the dtype of `like`."""


class LocalAggregation(Protocol):
    """The ranks of a node sum their private gradients before any are compressed, or leave the node."""

    def merge_errors(self, state: StateArrays) -> StateArrays:
        """This rank's part of the node's compression errors, from those of ranks that each compressed. All ranks."""


class GradientSync(Protocol):
    """Averages gradient buffers over ranks.

    It also allocates these buffers, in the same order on all ranks, because some implementations need shared memory.

    Attributes:
        overlaps_backward: whether buffers are sent in `start`, during the backward pass, and not in `finish`.
        fewest_buckets: into how many buckets a small model is cut, so that most are sent before backward ends.
        is_reproducible: whether the sum is bitwise identical for any number of ranks. Then nothing else in the model
            may depend on which rank has which sample.
        has_node_state: whether `state` belongs to the node, and so only fits ranks that are placed in the same way.
        read_gradients: whether each pass ends with `finish_everywhere`; set before buffers are allocated.
        device_queue: decides when buffers start on a transport, if they take turns with other calls.
        way: how gradients travel, for the header.
    """

    overlaps_backward: bool
    fewest_buckets: int
    is_reproducible: bool
    has_node_state: bool
    read_gradients: bool
    device_queue: DeviceBucketQueue | None
    way: str

    @property
    def node_sums(self) -> LocalAggregation | None:
        """Present if a node sums private gradients before it sends them."""

    @property
    def temporary_buffers(self) -> TemporaryBuffers | None:
        """Allocates gradient buffers during a backward pass; None if buffers are permanent, and passes add to them.

        With temporary buffers, `allocate` returns the part of the mean that this rank keeps.
        """

    @property
    def description(self) -> str:
        """A short name for messages."""

    def allocate(self, like: Any, length: int, places: Places = ()) -> Any:
        """A new gradient buffer: a 1-D array of zeros, of the library, dtype and device of `like`. All ranks."""

    def start(self, number: int) -> None:
        """The gradient buffer with this `number`, in order of allocation from 0, is full on this rank and can be sent.

        Not collective: ranks may fill buffers in any order, or leave the sending to `finish`. The buffer must not be
        used until then.
        """

    def wait_for_started(self) -> None:
        """Let the current stream wait for the buffers on a transport, so that a failed pass may overwrite them."""

    def end_round(self) -> None:
        """End a backward pass, also one that this rank has skipped; all ranks call it equally often in a step."""

    def finish(self, notes: Notes) -> None:
        """Afterwards the gradient buffers of each rank contain the mean over all ranks in the part it owns; other
        parts are undefined.

        `notes` are replaced by their sum over the ranks whose gradients are averaged, on all of these. All ranks.
        """

    def finish_everywhere(self, notes: Notes) -> None:
        """Same as `finish`, but afterwards all gradient buffers contain the complete mean, to read and to change.

        All ranks.
        """

    def reduced_gradients(self, gradients: Sequence[Any]) -> Sequence[Any]:
        """After `finish`, the arrays of this rank that are used for the gradient norm and scaled by clipping.

        They are `gradients`, those of the weights that its optimizer updates, unless another rank updates them.
        """

    def gather(self, value: T) -> dict[int, T]:
        """The values, by rank in the world, of all ranks whose gradients are averaged together. All of these."""

    def skip_step(self) -> None:
        """Called if no step is made with the last mean."""

    def skip_step_unless_finite(self, means: Sequence[Any]) -> None:
        """Keep the `state` finite, for a loop that goes on after such means."""

    def rescale(self, factor: float) -> None:
        """Called if the loss scale, and with it all gradients, is multiplied by this factor."""

    def state(self) -> StateArrays:
        """State of this rank that later steps depend on, by name, for a checkpoint. Copies nothing."""

    def load_state(self, state: StateArrays) -> None:
        """Restore a `state`; raises CheckpointError if it does not fit."""

    def report(self) -> dict[str, Any]:
        """Additional entries for the summary of a run, as numbers and strings for JSON. All ranks."""

    def add_owners(self, number: float) -> float:
        """The sum of a number over the ranks that own different parts, each part counted once. All ranks."""


class StatelessGradientSync:
    """Default implementations of `GradientSync`: after backward, each rank gets the mean for all weights."""

    overlaps_backward = False
    fewest_buckets = 1
    is_reproducible = False
    has_node_state = False
    node_sums: LocalAggregation | None = None
    read_gradients = False
    device_queue: DeviceBucketQueue | None = None
    way = "by messages between the replicas"

    def __init__(self, group: Group) -> None:
        self._group = group

    @property
    def temporary_buffers(self) -> TemporaryBuffers | None:
        """None: buffers are permanent."""
        return None

    @idle
    def start(self, number: int) -> None:
        """Does nothing: buffers are sent after backward."""

    def wait_for_started(self) -> None:
        """Does nothing."""

    @idle
    def end_round(self) -> None:
        """Does nothing: gradients of several passes are added in place."""

    def finish(self, notes: Notes) -> None:
        """Each strategy has its own."""
        raise NotImplementedError

    def finish_everywhere(self, notes: Notes) -> None:
        """Same as `finish`: every rank has all means."""
        self.finish(notes)

    def gather(self, value: T) -> dict[int, T]:
        """The values of all ranks."""
        return self._group.gather_by_world_rank(value)

    def add_owners(self, number: float) -> float:
        """The number itself: every rank owns everything."""
        return number

    @idle
    def reduced_gradients(self, gradients: Sequence[Any]) -> Sequence[Any]:
        """The gradients of the weights that this rank's optimizer updates."""
        return gradients

    def skip_step(self) -> None:
        """Does nothing."""

    @idle
    def skip_step_unless_finite(self, means: Sequence[Any]) -> None:
        """Does nothing."""

    def rescale(self, factor: float) -> None:
        """Does nothing."""

    def state(self) -> StateArrays:
        """Empty."""
        return {}

    def load_state(self, state: StateArrays) -> None:
        """Does nothing."""

    def report(self) -> dict[str, Any]:
        """Empty."""
        return {}


class PrivateGradientBuffers(StatelessGradientSync):
    """Base of every `GradientSync` with buffers in private memory that are exchanged after backward."""

    def __init__(self, group: Group) -> None:
        super().__init__(group)
        self._gradient_buffers: list[Any] = []
        self._places: list[Places] = []

    def allocate(self, like: Any, length: int, places: Places = ()) -> Any:
        """Allocates private memory."""
        self._gradient_buffers.append(private(like, length))
        self._places.append(places)
        return self._gradient_buffers[-1]


class BucketQueue:
    """Exchanges buckets of gradients during backward, each once per pass, in the same order on all ranks.

        backward      |  bucket 2 full  |  bucket 0 full  |  bucket 1 full  |  bucket 3 full  | finish()
        channel 0                         exchanges 0                         exchanges 2
        channel 1                                           exchanges 1                         exchanges 3

    Each channel is a task of the background worker. Ranks may fill buckets in different orders, and may leave some out:
    a channel handles its buckets by number, and `finish` declares all of them full. While one channel waits for another
    rank, the others use the link.
    """

    def __init__(
        self,
        worker: BackgroundWorker,
        exchange: Callable[[int, int], Steps[None]],
        num_channels: int,
        poll_seconds: float = 0.0,
    ) -> None:
        """`exchange(bucket, channel)` are the steps of a bucket, with a communicator that belongs to the channel.

        `poll_seconds`: see `BackgroundTask`; only if backward never waits for a bucket.
        """
        self._poll_seconds = poll_seconds
        self._worker = worker
        self._exchange = exchange
        self._num_channels = num_channels
        self._full: set[int] = set()
        self._tasks: list[BackgroundTask[None]] = []

    def fill(self, bucket: int, num_buckets: int) -> None:
        """A bucket is full: it is sent after the earlier ones in its channel."""
        self._full.add(bucket)
        if not self._tasks:
            for channel in range(self._num_channels):
                steps = self._in_order(range(channel, num_buckets, self._num_channels), channel, self._full)
                self._tasks.append(BackgroundTask(steps, poll_seconds=self._poll_seconds))
                self._worker.add(self._tasks[-1])

    def finish(self, num_buckets: int) -> None:
        """Wait until all buckets of the pass have been exchanged; raises their errors."""
        for bucket in range(num_buckets):
            self.fill(bucket, num_buckets)
        tasks, self._tasks, self._full = self._tasks, [], set()
        for task in tasks:
            task.wait()

    def _in_order(self, buckets: range, channel: int, full: set[int]) -> Steps[None]:
        for bucket in buckets:
            yield Condition(partial(full.__contains__, bucket))
            yield from self._exchange(bucket, channel)


class Accumulation(Protocol):
    """Defines the number of micro-batches, the scale of losses, and how the gradients of micro-batches are combined."""

    @property
    def num_micro_batches(self) -> int:
        """Number of micro-batches into which this rank divides its part of a batch."""

    @property
    def loss_scale(self) -> int:
        """Factor of the summed loss, which is divided by the number of samples of the global batch."""

    def check(self, trainable: Trainable, read_gradients: bool) -> None:
        """Raise ModelError if this model is not supported, or if gradients are read after each pass."""

    def add_stages(self, buckets: Collection[int], add_up: Callable[[Mapping[int, Any]], None]) -> bool:
        """Whether gradients of weights that several stages use are added here, and not after averaging.

        `buckets`: the numbers of those with such weights. `add_up` adds their gradients over the stages, in place.
        """

    def end_pass(self, trainable: Trainable) -> None:
        """End a backward pass: gradients are in their buffers or as autograd left them. This rank alone."""


@dataclass(frozen=True)
class InPlaceAccumulation:
    """Implements `Accumulation`: gradients are summed in their buffers, and then averaged over ranks."""

    num_micro_batches: int
    loss_scale: int

    def check(self, trainable: Trainable, read_gradients: bool) -> None:
        """Does nothing: all models are supported."""

    def add_stages(self, buckets: Collection[int], add_up: Callable[[Mapping[int, Any]], None]) -> bool:
        """False: adding the means is less work."""
        return False

    @idle
    def end_pass(self, trainable: Trainable) -> None:
        """Does nothing."""
