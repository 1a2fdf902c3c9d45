"""Section [parallel]: how ranks share the work."""

from __future__ import annotations

from itertools import pairwise
from math import inf
from typing import Annotated, Literal

from pydantic import AfterValidator

from hpctrain.job.limits import ANY, LAYERS, MICRO_BATCHES, RANKS, RANKS_OF_A_NODE, STAGES, WIDTH
from hpctrain.job.sections.facts import SAFE, Effect, SafeValues, Trait, setting
from hpctrain.job.sections.section import FilePath, Section, Words

_WHOLE = "a rank needs the whole gradient of a sample to clip it"
_EXACT = "the noise only protects the exact sum of all gradients"

StrategyName = Literal["all_reduce", "central", "parameter_server", "hogwild", "gossip", "local_sgd", "diloco", "auto"]

Axis = Literal["tensor", "domain", "experts", "data", "pipeline"]
OF_AUTO = ("allow_approximate", "trial_seconds")
"""Settings that steer the choice of "auto", and are not part of its result."""
AXES: tuple[Axis, ...] = ("tensor", "domain", "experts", "data", "pipeline")


def _each_once(order: list[Axis]) -> list[Axis]:
    if len({*order}) < len(order):
        raise ValueError(f"list each of {', '.join(AXES)} at most once, the fastest axis first")
    return order


def _in_order(cut: Literal["auto"] | list[int]) -> Literal["auto"] | list[int]:
    if cut != "auto" and any(later <= earlier for earlier, later in pairwise([0, *cut])):
        raise ValueError("numbers must be increasing, and the first at least 1")
    return cut


def shard_group_size(shard_group: str | int, num_holders: int, per_node: int) -> int:
    """`Parallel.num_shards` for a value of the setting. A group has at most all ranks."""
    if isinstance(shard_group, int):
        return min(shard_group, num_holders)
    return min(per_node, num_holders) if shard_group == "node" else num_holders


def _some_ranks(group: Literal["all", "node"] | int) -> Literal["all", "node"] | int:
    if isinstance(group, int) and group < 1:
        raise ValueError("a group has at least 1 rank")
    return group


class Parallel(Section):
    """How ranks share the work. Settings that the strategy does not use are refused."""

    strategy: StrategyName = setting(
        "all_reduce",
        description="all_reduce: ranks average gradients, and each updates its weights; central: rank 0 gathers "
        "gradients, updates, and broadcasts the weights; parameter_server: workers push gradients to servers and "
        "pull weights; hogwild: each rank updates shared weights without waiting; gossip: each rank makes its own "
        "steps and mixes weights with its neighbours; local_sgd: ranks make their own steps, and average weights "
        "every few steps; diloco: the same, with an outer optimizer; auto: time the model, and choose the "
        "strategy, mesh, schedule and cut with the shortest forecast step",
        effect=Effect.PARALLELISM,
        privacy=SafeValues(("all_reduce", "central", "parameter_server"), f"{_EXACT}; omit it"),
    )
    allow_approximate: bool = setting(
        False,
        description="auto: also consider strategies in which the weights of ranks temporarily differ",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.strategy": ("auto",)},
    )
    trial_seconds: float = setting(
        30.0,
        ge=0.0,
        description="auto: time limit for a trial of the two best candidates, if their forecasts overlap; 0: no trial",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.strategy": ("auto",)},
        limit=inf,
    )
    gradient_sync: Literal["auto", "node_shared", "replicated"] = setting(
        "auto",
        description="all_reduce: node_shared: the ranks of a node share one copy of the weights, and each "
        "updates a part; replicated: each rank has and updates its own copy; auto: node_shared if model and "
        "optimizer allow it",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    data: int = setting(
        0,
        ge=0,
        description="replicas of the model, each with a part of the batch; 0: use all remaining ranks",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=RANKS,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    balance: Literal["equal", "measured"] = setting(
        "equal",
        description="all_reduce, central, synchronous parameter_server: samples of a batch for each replica; "
        "equal: the same number; measured: in proportion to its speed, adjusted after each epoch",
        effect=Effect.PARALLELISM,
        privacy=SafeValues(("equal",), "its report would reveal the sizes of batches; omit it"),
        used_with={"parallel.consistency": ("synchronous",)},
    )
    pipeline: int = setting(
        1,
        ge=0,
        description="number of stages into which the model is cut, each on its own ranks; 0: use all remaining ranks",
        effect=Effect.PARALLELISM,
        privacy=SafeValues((1,), f"{_WHOLE}; omit it"),
        limit=STAGES,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    tensor: int = setting(
        1,
        ge=0,
        description="all_reduce: number of ranks that compute each large layer of the model together; 0: use all "
        "remaining ranks",
        effect=Effect.PARALLELISM,
        privacy=SafeValues((1,), f"{_WHOLE}; omit it"),
        limit=RANKS_OF_A_NODE,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    sequence_parallel: bool = setting(
        False,
        description="tensor: between the layers of a transformer, each rank computes and stores only some "
        "positions, which saves memory for activations",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    split_block_inputs: bool = setting(
        False,
        description="tensor, with training.checkpoint_activations: each rank stores only a part of the input of each "
        "block, and gathers it for the backward pass; the results are the same",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        traits=Trait.MESH,
    )
    tensor_communication: Literal["distributed", "central"] = setting(
        "distributed",
        description="tensor: how activations are summed over ranks; distributed: each rank computes the sums; "
        "central: the first rank computes them for all, which takes longer",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        traits=Trait.MESH,
    )
    domain: int = setting(
        1,
        ge=0,
        description="all_reduce: number of ranks that compute each sample together, each some rows of its image "
        "(cnn, unet) or some positions of its sequence (transformer); 0: use all remaining ranks",
        effect=Effect.PARALLELISM,
        privacy=SafeValues((1,), f"{_WHOLE}; omit it"),
        limit=RANKS_OF_A_NODE,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    experts: int = setting(
        1,
        ge=0,
        description="all_reduce: number of ranks over which the experts of a transformer are distributed, each "
        "with its own samples; tokens are sent to the rank of their expert; 0: use all remaining ranks",
        effect=Effect.PARALLELISM,
        privacy=SafeValues((1,), f"{_WHOLE}; omit it"),
        limit=RANKS_OF_A_NODE,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    order: Annotated[list[Axis], AfterValidator(_each_once)] = setting(
        [],
        description="order of the mesh axes, from the fastest, whose ranks are neighbours. Missing axes come "
        "first, in the order tensor, domain, experts, data, pipeline. By default, replicas of a stage share the "
        "memory of a node, and stages are on different nodes",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        max_entries=5,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    schedule: Literal["gpipe", "1f1b", "interleaved_1f1b", "zero_bubble", "zb_v"] = setting(
        "1f1b",
        description="pipeline: order in which stages compute micro-batches; gpipe: all forward passes, then all "
        "backward passes; 1f1b: backward passes as early as possible, which stores fewer activations; "
        "interleaved_1f1b: several chunks per stage, so that stages are idle for a shorter time; zero_bubble, "
        "zb_v: compute gradients of weights while a stage would be idle",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        traits=Trait.MESH,
    )
    micro_batches: int = setting(
        0,
        ge=0,
        description="pipeline: number of parts into which each replica divides its batch; 0: four per stage",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=MICRO_BATCHES,
        traits=Trait.MESH,
    )
    chunks: int = setting(
        0,
        ge=0,
        description="interleaved_1f1b: parts of the model on each stage; 0: two",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.schedule": ("interleaved_1f1b",)},
        limit=LAYERS,
        traits=Trait.MESH,
    )
    cut: Annotated[
        Literal["auto"] | list[int],
        AfterValidator(_in_order),
        Words('"auto", or a list of whole numbers from 1, each larger than the one before'),
    ] = setting(
        "auto",
        description="pipeline: the blocks that begin a new part of the model, e.g. [3, 6, 9]; auto: time the "
        "blocks of a built-in model, and choose the cut with the shortest step; for other models, about the same "
        "number of weights in each part",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=ANY,
        max_entries=LAYERS,
        traits=Trait.MESH | Trait.CHANGEABLE,
    )
    check: bool = setting(
        True,
        description="pipeline, tensor and domain: before training, compare the divided torch module with the whole "
        "one on a short sample; false: trust the division",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    shard: Literal["none", "optimizer", "gradients", "parameters"] = setting(
        "none",
        description="all_reduce: what is distributed over ranks instead of replicated (ZeRO stages 1 to 3): the "
        "optimizer state; also gradients; also weights (parameters)",
        effect=Effect.PARALLELISM,
        privacy=SafeValues(("none", "optimizer", "gradients"), f"{_WHOLE}; use parallel.shard=gradients"),
        traits=Trait.CHANGEABLE,
    )
    shard_group: Annotated[
        Literal["all", "node"] | int, AfterValidator(_some_ranks), Words('"all", "node", or a whole number from 1')
    ] = setting(
        "all",
        description="shard: the ranks that divide one copy; all: all replicas; node, or a number of ranks: hybrid "
        "sharding, in which each such group has a copy, and only gradients travel between groups",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.shard": ("optimizer", "gradients", "parameters")},
        limit=RANKS,
        traits=Trait.CHANGEABLE,
    )
    num_servers: int = setting(
        1,
        ge=1,
        description="parameter_server: number of servers, each with a part of the weights",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=RANKS,
    )
    dedicated_servers: bool = setting(
        False,
        description="parameter_server: servers do not compute gradients",
        effect=Effect.PARALLELISM,
        privacy=SafeValues((False,), "every rank adds a part of the noise; omit it"),
    )
    keys: Literal["range", "hash"] = setting(
        "range",
        description="parameter_server: how weights are assigned to servers: by position in the model, or by a hash",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    consistency: Literal["synchronous", "asynchronous", "bounded"] = setting(
        "synchronous",
        description="parameter_server: synchronous: all workers make each step together; asynchronous: workers "
        "do not wait for each other; bounded: a worker waits if it is more than max_staleness steps ahead of the "
        "slowest",
        effect=Effect.PARALLELISM,
        privacy=SafeValues(("synchronous",), f"{_EXACT}; omit it"),
    )
    max_staleness: int = setting(
        4,
        ge=0,
        description="parameter_server, bounded: steps that a worker may be ahead",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.consistency": ("bounded",)},
        limit=ANY,
    )
    locking: Literal["none", "shard"] = setting(
        "none",
        description="hogwild: none: ranks may overwrite each other's updates; shard: only one rank at a time "
        "updates each part",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    topology: Literal[
        "ring",
        "torus",
        "hypercube",
        "exponential",
        "one_peer_exponential",
        "star",
        "full",
        "random_matching",
    ] = setting("ring", description="gossip: which ranks are neighbours", effect=Effect.PARALLELISM, privacy=SAFE)
    mixing_matrix: FilePath = setting(
        "",
        description="gossip: file (.npy, or numbers as text) of weights w_ij, with a row for each rank; replaces "
        "topology",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        replaces="parallel.topology",
        traits=Trait.PATH,
    )
    gossip: Literal["d_psgd", "gradient_tracking", "push_sum"] = setting(
        "d_psgd",
        description="gossip: d_psgd: step, then mix; gradient_tracking: ranks also mix estimates of the mean "
        "gradient; push_sum: for matrices in which only columns sum to 1",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    overlap: bool = setting(
        False,
        description="gossip, local_sgd, diloco: send weights while the next step is computed; they arrive one "
        "step late",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    sync_every: int = setting(
        8,
        ge=1,
        description="local_sgd, diloco: steps between two averages",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=2**63 - 1,
    )
    sync_growth: float = setting(
        1.0,
        ge=1.0,
        description="local_sgd, diloco: factor by which this interval grows after each average",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=inf,
    )
    outer_lr: float = setting(
        0.7,
        gt=0.0,
        description="diloco: learning rate of the outer step",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=inf,
    )
    outer_momentum: float = setting(
        0.9,
        ge=0.0,
        lt=1.0,
        description="diloco: Nesterov momentum of the outer step",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    elasticity: float = setting(
        0.0,
        ge=0.0,
        lt=1.0,
        description="local_sgd: 0: each rank takes the average; otherwise elastic averaging: ranks and a common "
        "centre move towards each other by this fraction",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
    )
    fragments: int = setting(
        1,
        ge=1,
        description="local_sgd, diloco: parts of the model that are averaged in turn, each every sync_every steps",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        limit=100_000,
    )
    compression: Literal["none", "fp16", "bf16", "int8", "sign", "top_k", "random_k", "powersgd"] = setting(
        "none",
        description="compression of gradients (local_sgd, diloco: of changes of the weights) before they are "
        "sent; the error is added to the next gradient (error feedback)",
        effect=Effect.PARALLELISM,
        privacy=SafeValues(("none",), f"{_EXACT}; omit it"),
    )
    compression_ratio: float = setting(
        0.01,
        gt=0.0,
        le=1.0,
        description="top_k, random_k: fraction of the numbers that is sent; random_k with momentum needs a value",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.compression": ("top_k", "random_k")},
    )
    compression_rank: int = setting(
        2,
        ge=1,
        description="powersgd: rank of the matrices that are sent",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.compression": ("powersgd",)},
        limit=WIDTH,
    )
    compression_precision: Literal["full", "bf16"] = setting(
        "full",
        description="powersgd: of the numbers that are sent; bf16 halves the bytes of float32",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.compression": ("powersgd",)},
    )
    error_feedback: Literal["keep", "reset"] = setting(
        "keep",
        description="compression: errors from before the start of a continued run: add them to its first step "
        "(keep), or drop them (reset)",
        effect=Effect.PARALLELISM,
        privacy=SAFE,
        used_with={"parallel.compression": ("fp16", "bf16", "int8", "sign", "top_k", "random_k", "powersgd")},
        traits=Trait.ONE_START,
    )

    def num_shards(self, num_holders: int, per_node: int) -> int:
        """The size of a shard group, if so many ranks hold the same weights, `per_node` of them on a node."""
        return shard_group_size(self.shard_group, num_holders, per_node)

    @property
    def full_order(self) -> list[Axis]:
        """`order` with the missing axes."""
        return [*(axis for axis in AXES if axis not in self.order), *self.order]

    @property
    def degrees(self) -> dict[str, int]:
        """The requested number of ranks on each axis, in the usual order; 0: all remaining ranks."""
        return {axis: getattr(self, axis) for axis in ("data", "pipeline", "experts", "domain", "tensor")}
