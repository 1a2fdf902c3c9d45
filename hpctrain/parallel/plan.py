"""`Plan`: the decisions on how ranks share the work, as a record of independent components."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache, partial
from math import gcd
from typing import TYPE_CHECKING, Any
from zlib import crc32

import numpy as np

from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import MeshError, SettingsError
from hpctrain.job.limits import check_pipeline
from hpctrain.job.sections.parallel import AXES
from hpctrain.job.settings import Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.layout.buckets import DEVICE_ALIGNMENT, BucketParameter, Slot, cut_buckets, padded
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.parts import Parts, num_holders
from hpctrain.layout.schedules.gpipe_1f1b import accumulate
from hpctrain.layout.schedules.instructions import Backward, BackwardWeight, Instruction
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.placement import Placement
from hpctrain.layout.schedules.schedule import Schedule, forward_only
from hpctrain.parallel.data.components import ShardGroups, StrategyInputs
from hpctrain.parallel.data.execution_mode import ExecutionMode, Synchronous
from hpctrain.parallel.data.gradient_sync.gradient_sync import Accumulation, GradientSync, InPlaceAccumulation
from hpctrain.parallel.data.strategies import SIZE_CHECKS, STRATEGIES, notes_on_algorithm, shard_groups_of
from hpctrain.parallel.data.weight_partition import NodeSlices, ReplicatedPartition, WeightPartition
from hpctrain.parallel.data.weight_sync.node_shared import NodeWeights
from hpctrain.parallel.data.weight_sync.weight_sync import ReplicatedWeights, WeightSync
from hpctrain.parallel.memory import StateMemory, StateViews, is_on_gpu, is_torch, like_weights
from hpctrain.parallel.model_channels import ModelChannel
from hpctrain.parallel.precision import Precision
from hpctrain.parallel.state import StateArrays

if TYPE_CHECKING:
    from hpctrain.parallel.messages.stage_messages import StageMessages

SLICE_BYTES = 256 * 1024
"""Of a bucket, for each rank of a node: a rank needs a page table for each slice that it reads, however short."""
DEFAULT_BUCKET_BYTES = 4 * 2**20
DEVICE_BUCKET_BYTES = 25 * 2**20  # as in torch's DistributedDataParallel
_WITH_STATE = ("gradient_sync", "weight_sync", "precision")  # parts of a plan with state for checkpoints
_MICRO_BATCHES_PER_STAGE = 4  # then stages wait for a fifth of a step, and micro-batches are not too small


@dataclass(frozen=True)
class Plan:
    """The components with which ranks train one model together, such as the way in which they average gradients.

    Most programs need no plan, because `distribute` builds one from its keywords. To replace a component, create a plan
    with `Plan.build`, change it with `dataclasses.replace`, and pass it to `distribute` as the `strategy`. See
    docs/architecture.md. All methods and properties except `build` are internal.

    Attributes:
        world: the `Group` of all ranks that train the model.
        axes: for each axis of the mesh, the `Group` of the ranks that differ from this rank only on that axis. Ranks on
            "data" hold the same weights. Ranks on "domain" each compute a part of the same samples. They hold the same
            weights, so the group of "data" includes them. Ranks on "pipeline" hold the stages of one model. Ranks on
            "tensor" hold parts of the same layers. Ranks on "experts" hold different experts.
        partition: the component that says which part of the weights this rank updates.
        gradient_sync: the component that combines the gradients of the ranks.
        weight_sync: the component that stores the weights, and brings the updated weights to the ranks.
        bucket_bytes: the approximate size of a message with gradients.
        verify_every: the number of steps between checks that the ranks have the same weights. 0 means never.
        verify_action: what happens if the weights differ: "stop" or "resync".

    Example:
        from dataclasses import replace

        plan = replace(hpctrain.Plan.build(world, model, optimizer), verify_every=100)
        model, optimizer = hpctrain.distribute(model, optimizer, plan)
    """

    world: Group
    axes: Mapping[str, Group]
    # The first so many ranks on "data" read a part of each batch; dedicated parameter servers follow them, and read
    # nothing. Ranks on "experts" read different parts.
    num_readers: int
    partition: WeightPartition
    placement: Placement  # which stage of the pipeline holds which chunk of the model
    schedule: tuple[Instruction, ...]  # what this rank computes in a step, in order, and sends to other stages
    accumulation: Accumulation  # how the gradients of micro-batches are summed on a rank
    gradient_sync: GradientSync
    weight_sync: WeightSync
    execution_mode: ExecutionMode  # whether ranks make each step together
    messages: StageMessages | None  # between stages; None without a pipeline
    precision: Precision = field(default_factory=Precision)  # which parts are computed in 16 bits
    bucket_bytes: int = DEFAULT_BUCKET_BYTES
    verify_every: int = 0
    verify_action: str = "stop"
    notes: tuple[str, ...] = ()  # messages for the user, e.g. why ranks do not share memory
    # This rank's parts of the parameters that the ranks of `parts_axis` divide, by name. All others are whole.
    parts: Mapping[str, Parts] = field(default_factory=dict)
    has_sync_batch_norm: bool = False  # layers normalise over all replicas; in stages they cannot train
    transport: DeviceTransport | None = None  # of the axis "data"; None if the arrays go over MPI
    channel: ModelChannel | None = None  # reserves the transport for this model
    # The model is on a GPU or has a transport. Its parameters are then aligned in their buckets, padded with zeros.
    is_on_device: bool = False
    device_array: Any = None  # an empty array on this rank's device, if every stage has its weights on a device
    hybrid: ShardGroups | None = None  # the transports of shard groups, if there are several
    is_for_loop: bool = False  # `distribute` has built it for a user's loop, which may read the model at any time
    schedule_for: Callable[[int], Schedule] = accumulate  # of all stages, for a number of micro-batches
    is_plain: bool = False  # each rank is a whole replica, and each node gets the exact mean of all gradients

    @staticmethod
    def fit(settings: Parallel, world_size: int, nodes: Sequence[int] = ()) -> Mesh:
        """The mesh for this number of ranks. Can be called by any process, without the ranks.

        `nodes[rank]` is the node of a rank, if known.
        Raises SettingsError or MeshError if this number of ranks does not fit `settings`, and if ranks that compute
        layers together would be on several nodes, although `settings.order` does not mention them.
        """
        mesh = Mesh.fit(world_size, settings.degrees, settings.full_order)
        stages = mesh.axes["pipeline"]
        if 0 < settings.micro_batches < stages:
            raise SettingsError(
                f"parallel.micro_batches={settings.micro_batches} and {stages} stages: some stages would always be "
                f"idle. Use {stages} or more, or 0 for {_MICRO_BATCHES_PER_STAGE * stages}; there may be fewer "
                "samples than micro-batches"
            )
        if check := SIZE_CHECKS.get(settings.strategy):
            check(settings, mesh.axes["data"] * mesh.axes["domain"])
        if "tensor" not in settings.order and settings.strategy != "auto":  # "auto" compares both
            _check_nodes(mesh, nodes)
        return mesh

    @staticmethod
    def axes_of(mesh: Mesh, world: Group) -> Mapping[str, Group]:
        """For each axis, the ranks that differ from this one only on this axis, in order. All ranks of the world.

        Those on "data" may also differ on "domain": each has a part of some sample.
        """
        axes = {}
        for axis in mesh.axes:
            members = mesh.holders(world.rank) if axis == "data" else mesh.group(axis, world.rank)
            if members == [*range(world.size)]:
                axes[axis] = world
            elif members == [world.rank]:
                axes[axis] = world.alone()
            else:
                axes[axis] = world.split(color=members[0], key=members.index(world.rank))
        return axes

    @staticmethod
    def close_axes(axes: Mapping[str, Group], world: Group) -> None:
        """Release the groups that `axes_of` has created; `world` stays open. All ranks."""
        for group in axes.values():
            if group is not world:
                group.close()

    @property
    def stage_messages(self) -> StageMessages:
        """The `messages` of a plan that has a pipeline."""
        assert self.messages
        return self.messages

    @cached_property
    def num_replicas(self) -> int:
        """Number of parts into which a batch is divided, each for one rank, or for the ranks of a "domain" group
        together.
        """
        return self.num_readers * self.axes["experts"].size // self.axes["domain"].size

    def part_of_batch(self, readers: Group) -> tuple[int, int]:
        """This rank's part of each batch, and the number of parts, if these ranks on "data" read them."""
        experts, shared_by = self.axes["experts"], self.axes["domain"].size
        number = readers.rank * experts.size + experts.rank
        return number // shared_by, readers.size * experts.size // shared_by

    @cached_property
    def parts_axis(self) -> str:
        """The axis on which ranks have parts of the same parameters: of the two possible ones, a job uses at most
        one.
        """
        return max(("tensor", "experts"), key=lambda axis: self.axes[axis].size)

    @cached_property
    def passes_are_collective(self) -> bool:
        """Whether every rank must make every pass, even without samples, because others wait for it during the pass."""
        in_layers = self.parts_axis == "experts" or (self.has_sync_batch_norm and self.execution_mode.together)
        return self.weight_sync.passes_are_collective or in_layers

    @cached_property
    def carries_sums(self) -> bool:
        """Whether each average makes a short all-reduce of all ranks. Those of one node may share memory instead."""
        return self.is_plain and (self.world.num_nodes > 1 or not isinstance(self.partition, NodeSlices))

    @cached_property
    def num_passes(self) -> int:
        """Number of backward passes of this rank in a step."""
        return sum(isinstance(its, (Backward, BackwardWeight)) for its in self.schedule)

    @cached_property
    def splits_backward(self) -> bool:
        """Whether this rank makes backward passes in halves."""
        return any(isinstance(its, BackwardWeight) for its in self.schedule)

    @classmethod
    def build(
        cls,
        world: Group,
        model: Any,
        optimizer: Any,
        settings: Parallel | None = None,
        *,
        axes: Mapping[str, Group] | None = None,
        algorithm: str = "auto",
        accumulate_batches: int = 1,
        bucket_bytes: int | None = None,
        seed: int = 0,
        micro_batches: int = 0,
        precision: str = "full",
        verify_every: int = 0,
        verify_action: str = "stop",
        parts: Mapping[str, Parts] | None = None,
    ) -> Plan:
        """Create the plan for a model, with the components that the settings ask for.

        All ranks must call this, with the same arguments.

        Args:
            world: the `Group` of the ranks that train the model.
            model, optimizer: the model and its optimizer, as for `distribute`. They are only inspected, to find out
                whether ranks can share their memory.
            settings: the section `parallel` of a valid job, such as
                `hpctrain.load_job(overrides=["parallel.strategy=gossip"]).parallel`. Default: the defaults of that
                section.
            axes: the `Group` of each axis of the mesh. By default, the groups are created from `world` and `settings`.
            algorithm: the all-reduce algorithm for the gradients, as in `Group.all_reduce`.
            accumulate_batches: the number of backward passes in each step.
            bucket_bytes: the approximate size of a message with gradients. Default: 4 MiB, or 25 MiB for the strategy
                all_reduce with NCCL and without compression.
            seed: the seed of the random numbers that a strategy or a compression draws.
            micro_batches: the number of micro-batches in a global batch. Set it to get sums of gradients whose rounding
                does not depend on the number of ranks. Each rank computes one contiguous block of the micro-batches,
                each with its own backward pass. Sum the losses over the samples, and divide by the number of samples in
                the global batch. Each parameter is then sent separately. With 0, gradients are summed in any order.
            precision: "full", or for a float32 torch module also "bf16_mixed" or "fp16_mixed".
            verify_every, verify_action: as the attributes of `Plan`.
            parts: for parameters that are split among ranks, the part that this rank has, by name. By default, no
                parameter is split.

        Returns:
            The plan of this rank.

        Raises SettingsError if these ranks cannot do what the settings ask for, and MeshError if `settings.data` does
        not fit the number of ranks.
        """
        # This is the only place where a strategy is chosen.
        settings = settings or Parallel()
        axes = axes or cls.axes_of(cls.fit(settings, world.size), world)
        kinds = Precision(precision)
        stages = axes["pipeline"].size
        like = like_weights(model)
        is_on_device, device_array = _agree_on_devices(world, axes, like, has_gpu=is_on_gpu(model))
        transport = None if like is None else axes["data"].transport(like)
        hybrid = shard_groups_of(world, axes["data"], settings, like if transport else None)
        channel = None
        # Other strategies send after backward, and write state by buckets, which must fit on any device.
        if transport and settings.strategy == "all_reduce" and settings.compression == "none":
            channel = ModelChannel(axes["data"], like)
            transport = channel.transport
        if bucket_bytes is None:
            bucket_bytes = DEVICE_BUCKET_BYTES if channel else DEFAULT_BUCKET_BYTES
        inputs = StrategyInputs(
            axes["data"],
            model,
            optimizer,
            settings,
            algorithm,
            seed,
            micro_batches,
            kinds,
            in_stages=stages > 1,
            accumulates=accumulate_batches > 1 or stages > 1,
            transport=transport,
            like=like,
            hybrid=hybrid,
            has_sync_batch_norm=stages == 1 and _has_sync_batch_norm(model),
        )
        components = STRATEGIES[settings.strategy](inputs)
        is_sliced = isinstance(components.partition, NodeSlices) and settings.compression == "none"
        if is_sliced and bucket_bytes == DEFAULT_BUCKET_BYTES:
            bucket_bytes = max(bucket_bytes, axes["data"].nodes.num_leaders * SLICE_BYTES)
        execution_mode = components.execution_mode or Synchronous(world, axes["data"])
        if verify_every and not (execution_mode.together and STRATEGY_FACTS[settings.strategy].ranks_agree):
            who = f"with {settings.strategy} ranks" if execution_mode.together else "ranks that do not step together"
            raise SettingsError(
                f"verify_every={verify_every}: {who} have different weights by design: use verify_every=0"
            )
        num_readers = components.num_readers or axes["data"].size
        if stages > 1:
            accumulate_batches = micro_batches_of(settings, stages)
        accumulation = components.accumulation or InPlaceAccumulation(accumulate_batches, num_readers)
        schedule = schedule_of(settings, stages, accumulation.num_micro_batches)
        num_replicas = axes["data"].size // axes["domain"].size
        return cls(
            world=world,
            axes=axes,
            num_readers=num_readers,
            partition=components.partition,
            placement=schedule.placement,
            schedule=schedule.instructions[axes["pipeline"].rank],
            accumulation=accumulation,
            gradient_sync=components.gradient_sync,
            weight_sync=components.weight_sync,
            execution_mode=execution_mode,
            messages=_connect_stages(axes["pipeline"]) if stages > 1 else None,
            precision=kinds,
            # The buckets would depend on the cut, and with them the positions of numbers and the order of sums.
            bucket_bytes=0 if micro_batches else bucket_bytes,
            verify_every=verify_every,
            verify_action=verify_action,
            notes=(*components.notes, *notes_on_algorithm(inputs, components), *_fallback_warnings(axes, device_array)),
            parts=parts or {},
            has_sync_batch_norm=inputs.has_sync_batch_norm,
            transport=transport,
            channel=channel,
            hybrid=hybrid,
            is_on_device=is_on_device,
            device_array=device_array,
            schedule_for=lru_cache(partial(schedule_of, settings, stages)),
            is_plain=components.is_plain and axes["data"] is world and num_replicas == world.size,
        )

    def with_micro_batches(self, number: int) -> Plan:
        """Return the plan of a step with another number of micro-batches. It shares all state with this one."""
        schedule = self.schedule_for(number).instructions[self.axes["pipeline"].rank]
        return replace(self, schedule=schedule, accumulation=InPlaceAccumulation(number, self.accumulation.loss_scale))

    @property
    def cuts_by_block(self) -> bool:
        """Whether a block of a torch module is never cut: on a transport each bucket of shards costs host time."""
        return self.channel is not None and self.partition.is_sharded

    def cut_buckets(self, parameters: Sequence[BucketParameter]) -> list[list[Slot]]:
        """The slots of each bucket."""
        alignment = DEVICE_ALIGNMENT if self.is_on_device else 1
        return cut_buckets(parameters, self.bucket_bytes, self.gradient_sync.fewest_buckets, alignment)

    def bucket_length(self, slots: Sequence[Slot], itemsize: int) -> int:
        """Number of elements of a bucket. A transport needs shards of equal length, and these are aligned too."""
        if self.transport and self.partition.is_sharded:
            return padded(slots[-1].stop, itemsize, DEVICE_ALIGNMENT * (self.hybrid or self.transport).size)
        return slots[-1].stop

    def num_holders(self, parameter: str) -> int:
        """Number of ranks on `parts_axis` that have the same part of a parameter, by its name; 0: all have the
        whole.
        """
        return num_holders(self.parts.get(parameter, ()))

    @property
    def updates_whole_parameters(self) -> bool:
        """Whether the optimizer of every rank updates all parameters, and neither parts nor master weights."""
        is_divided = self.axes["pipeline"].size * self.axes["tensor"].size > 1
        return isinstance(self.partition, ReplicatedPartition) and not (is_divided or self.precision.sixteen_bits)

    @property
    def makes_whole_steps(self) -> bool:
        """Whether every rank is a replica that `updates_whole_parameters`, with the same result."""
        is_replicated = isinstance(self.weight_sync, ReplicatedWeights) and self.num_replicas == self.world.size
        return is_replicated and self.updates_whole_parameters

    def state_memory(self, lengths: Sequence[int], owned: Sequence[slice]) -> StateMemory:
        """The memory for the optimizer state of buckets with these `lengths`, of which this rank updates the parts
        `owned`.
        """
        if self.partition.has_all_state:
            whole = [slice(0, length) for length in lengths]
            views = self.weight_sync.state_views if isinstance(self.weight_sync, NodeWeights) else StateViews()
            return StateMemory(whole, True, self.weight_sync.allocate, self.weight_sync.gather, views)
        return StateMemory.of_rank(owned)

    def forward_only(self, num_micro_batches: int) -> tuple[Instruction, ...]:
        """The schedule of this rank for the evaluation of this number of micro-batches."""
        schedule = forward_only(self.placement, num_micro_batches)
        return lower(schedule, window=2).instructions[self.axes["pipeline"].rank]

    def parts_checksum(self, parameters: Iterable[str]) -> str:
        """A checksum that identifies which rank has which parameters; "" if all have all. All ranks."""
        names = sorted(f"{name}{self.parts.get(name, '')}" for name in parameters)
        held = self.world.comm.gather_objects(crc32(repr(names).encode()))
        return f"{crc32(repr(held).encode()):08x}" if len(set(held)) > 1 else ""

    def nodes_of_state(self) -> list[int]:
        """The node of each rank, if the `state` of some rank belongs to its node; else empty. All ranks."""
        of_nodes = any(self.world.comm.gather_objects(self.gradient_sync.has_node_state))
        return [*self.world.topology.nodes] if of_nodes else []

    def has_errors_of_node_sums(self) -> bool:
        """Whether some nodes compress `NodeSums`, in the buckets in which single ranks would. All ranks."""
        sync = self.gradient_sync
        return bool(self.world.all_reduce(np.array([int(sync.has_node_state and sync.node_sums is not None)]))[0])

    def state(self) -> StateArrays:
        """State of the strategy on this rank that later steps depend on, by name, for a checkpoint. Copies nothing."""
        parts = {part: getattr(self, part).state() for part in _WITH_STATE}
        return {f"{part}/{name}": array for part, arrays in parts.items() for name, array in arrays.items()}

    def load_state(self, state: StateArrays, *, by_rank: bool = False) -> None:
        """Restore a `state` of this rank; raises CheckpointError if it is of another strategy.

        `by_rank`: it has the compression errors of single ranks, which `NodeSums` merge; then all ranks must call.
        """
        for part in _WITH_STATE:
            prefix = f"{part}/"
            found = {name.removeprefix(prefix): array for name, array in state.items() if name.startswith(prefix)}
            if by_rank and part == "gradient_sync" and self.gradient_sync.node_sums:
                found = self.gradient_sync.node_sums.merge_errors(found)
            getattr(self, part).load_state(found)
        self.gradient_sync.rescale(self.precision.change_since(state.get("precision/loss_scale")))

    def close(self) -> None:
        """Release the communicators and memory of the plan; `world` stays open. All ranks."""
        self.weight_sync.close()
        self.close_unused()

    def close_unused(self) -> None:
        """`close` for a plan that has no weights, because the model was refused. All ranks."""
        self.execution_mode.close()
        if self.messages:
            self.messages.close()
        if self.channel:
            self.channel.release()
        if self.hybrid:
            self.hybrid.release()
        self.close_axes(self.axes, self.world)


def _connect_stages(pipeline: Group) -> StageMessages:
    from hpctrain.parallel.messages.stage_messages import StageMessages

    return StageMessages(pipeline)


def _agree_on_devices(world: Group, axes: Mapping[str, Group], like: Any, *, has_gpu: bool) -> tuple[bool, Any]:
    """`Plan.is_on_device` and `device_array`. Ranks of a stage need the same buckets, also if only some have a GPU."""
    stage, has_array = axes["pipeline"].rank, like is not None
    gathered = world.comm.gather_objects((stage, has_array, has_gpu or (has_array and world.may_transport(like))))
    if len({has_device for _, has_weights, has_device in gathered if has_weights}) > 1:
        for group in (world, *axes.values()):
            group.agree_on_path(like)
    is_everywhere = all(has_weights and has_device for _, has_weights, has_device in gathered)
    return all(has_device for other, _, has_device in gathered if other == stage), like if is_everywhere else None


def _fallback_warnings(axes: Mapping[str, Group], device_array: Any) -> list[str]:
    """Says so if "auto" has found no better path between GPUs than host memory. All ranks."""
    group = max((axes[axis] for axis in ("data", "tensor", "experts", "pipeline")), key=lambda ranks: ranks.size)
    if device_array is None or group.device_path != "auto":
        return []
    if not (path := group.describe_path(device_array)).startswith("staged"):
        return []
    return [f'arrays on GPUs go through host memory, which is slow: {path}. To accept that, set device_path="staged"']


def _has_sync_batch_norm(model: Any) -> bool:
    if not is_torch(model):
        return any(getattr(layer, "shares_statistics", False) for layer in getattr(model, "modules", list)())
    from hpctrain.parallel.adapters.torch_sync_batch_norm import is_synced

    return any(map(is_synced, model.modules()))


def _check_nodes(mesh: Mesh, nodes: Sequence[int]) -> None:
    """Raise MeshError if ranks that divide layers are on several nodes."""
    tensor = mesh.axes["tensor"]
    for sharing in mesh.groups("tensor") if tensor > 1 and nodes else ():
        if (num_nodes := len({nodes[its] for its in sharing})) > 1:
            fitting = gcd(tensor, *Counter(nodes).values())
            advice = f"use parallel.tensor={fitting}" if fitting > 1 else "use parallel.pipeline"
            if fitting == tensor:
                advice = "assign consecutive ranks to each node (mpirun --map-by core, srun --distribution=block)"
            raise MeshError(
                f"parallel.tensor={tensor}: {named(sharing)} compute layers together, but are on {num_nodes} nodes, "
                f"so each layer would wait for the network: {advice}; to do it anyway, set "
                f"parallel.order=[{','.join(AXES)}]"
            )


def micro_batches_of(settings: Parallel, stages: int) -> int:
    """Number of micro-batches for each replica of a pipeline, unless training is reproducible."""
    return settings.micro_batches or _MICRO_BATCHES_PER_STAGE * stages


def check_schedule(settings: Parallel, stages: int, micro_batches: int) -> None:
    """Raise SettingsError if the schedule of a pipeline would be longer than the limit."""
    from hpctrain.layout.schedules.kinds import SCHEDULES

    usual_chunks = SCHEDULES[settings.schedule](1, 1, 0).placement.num_chunks
    check_pipeline(stages, settings.chunks or usual_chunks, micro_batches)


def schedule_of(settings: Parallel, stages: int, micro_batches: int) -> Schedule:
    """The schedule of a step: what each stage of a pipeline computes and sends; for one stage, gradient accumulation.

    Raises SettingsError for settings that the schedule does not support.
    """
    if stages == 1:
        return accumulate(micro_batches)
    from hpctrain.layout.schedules.kinds import SCHEDULES

    check_schedule(settings, stages, micro_batches)
    return lower(SCHEDULES[settings.schedule](stages, micro_batches, settings.chunks), window=stages // 2 + 1)
