"""What the function that builds a strategy gets, and what it returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.copy_on_write import reports_written_pages
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.execution_mode import ExecutionMode
from hpctrain.parallel.data.gradient_sync.gradient_sync import Accumulation, GradientSync
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.data.weight_partition import NodeSlices, WeightPartition
from hpctrain.parallel.data.weight_sync.weight_sync import WeightSync
from hpctrain.parallel.memory import has_complex_weights, is_on_gpu, why_not_shared
from hpctrain.parallel.precision import Precision


class ShardGroups(Protocol):
    """The transports of a model whose replicas form several shard groups.

    Attributes:
        size: number of ranks in a group.
    """

    size: int

    def release(self) -> None:
        """The model has waited for its last operation."""


@dataclass(frozen=True)
class StrategyInputs:
    """Arguments for creating a strategy.

    Attributes:
        group: the ranks of the data axis.
        model, optimizer: of any library, only inspected. There may be several optimizers.
        settings: section `parallel` of a job, with settings that can be combined.
        algorithm: of the all-reduce; see `collectives.all_reduce`.
        seed: of the run, for random numbers.
        micro_batches: of the global batch, whose gradients are summed in a fixed order; 0: any order.
        precision: which parts are computed in 16 bits.
        in_stages: whether a rank holds a stage of the model, and makes many passes with few samples per step.
        accumulates: whether a rank makes several passes per step.
        transport: of `group`, for the arrays of the model; None if they go over MPI.
        like: an empty array with the library and device of the model; not None if there is a transport.
        hybrid: the transports of shard groups, if there are several.
        has_sync_batch_norm: whether layers of the model communicate in its passes.
    """

    group: Group
    model: Any
    optimizer: Any
    settings: Parallel
    algorithm: str
    seed: int
    micro_batches: int = 0
    precision: Precision = field(default_factory=Precision)
    in_stages: bool = False
    accumulates: bool = False
    transport: DeviceTransport | None = None
    like: Any = None
    hybrid: ShardGroups | None = None
    has_sync_batch_norm: bool = False

    @property
    def route(self) -> Route:
        """For messages of the main thread."""
        return Route(self.group.comm, self.transport)

    @property
    def transported(self) -> Any:
        """`like`, if there is a transport; else None."""
        return self.like if self.transport else None

    @property
    def node_slices(self) -> NodeSlices:
        """The partition if the ranks of each node share memory."""
        return NodeSlices(self.group.local_rank, self.group.local_size, self.group.nodes.num_leaders)

    def why_not_shared(self) -> str:
        """The reason why the ranks of a node cannot share weights and gradients; empty if they can."""
        if self.transport:
            return "a transport carries them"
        if self.precision.sixteen_bits and self.settings.shard == "parameters":
            return "16-bit weights are only kept while they are used"
        if not reports_written_pages():
            return "/proc/self/pagemap, which shows the pages that a process has modified, is not available"
        return why_not_shared(self.model, self.optimizer)

    def choose_memory(self) -> tuple[bool, tuple[str, ...]]:
        """Whether the ranks of a node share the memory of an unsharded model, and a note if they should but cannot."""
        asked = self.settings.gradient_sync
        has_no_remedy = self.transport or is_on_gpu(self.model) or has_complex_weights(self.model)
        if asked == "replicated" or (asked == "auto" and has_no_remedy):
            return False, ()
        if obstacle := self.why_not_shared():
            return False, (f"ranks do not share the memory of weights and gradients: {obstacle}",)
        return True, ()

    def notes_through_host(self, why: str, setting: str) -> tuple[str, ...]:
        """The note of a strategy that cannot keep a model on its GPU."""
        if not is_on_gpu(self.model):
            return ()
        return (
            f"each step copies the model through host memory, because {why}: parallel.{setting} keeps it on the GPU",
        )


@dataclass(frozen=True)
class Components:
    """The components of a strategy; see `Plan`.

    By default all ranks step together and read batches, and gradients are summed in the gradient buffers.
    """

    partition: WeightPartition
    gradient_sync: GradientSync
    weight_sync: WeightSync
    execution_mode: ExecutionMode | None = None
    num_readers: int = 0
    accumulation: Accumulation | None = None
    notes: tuple[str, ...] = ()
    is_plain: bool = False
