"""The axes of the mesh on which ranks divide a model, in the form in which its layers use them.

On GPUs the hosts compare each call of a user's layers before they queue it: a call of NCCL that another rank does not
make would block the GPU, and with it any host that waits for a result, before it could report the cause. The
tensor axis compares fewer: see `tensor_exchanges`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from hpctrain.assembly.tensor_exchanges import TensorExchanges
from hpctrain.collectives.all_reduce.split_phase import SplitPhaseSum
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.device import operations
from hpctrain.collectives.group import Group
from hpctrain.collectives.neighbours import Neighbours
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis


@dataclass(frozen=True)
class ModelAxes:
    """The place of a rank among those that divide a model. The default is one process with the whole model.

    Attributes:
        domain, tensor, experts: the ranks that divide its samples, its layers and its experts.
        num_stages: of the pipeline.
        world: all ranks, which check the model together; None for a process that only plays one of them.
        groups: the ranks of each axis, by its name; empty without a `world`.
    """

    domain: DomainAxis = field(default_factory=DomainAxis)
    tensor: TensorAxis = field(default_factory=TensorAxis)
    experts: ExpertAxis = field(default_factory=ExpertAxis)
    num_stages: int = 1
    world: Group | None = None
    groups: Mapping[str, Group] = field(default_factory=dict)

    @classmethod
    def connect(cls, world: Group, groups: Mapping[str, Group], tensor_communication: str) -> ModelAxes:
        """With the `groups` of `Plan.axes_of`. All ranks."""
        tensor = tensor_axis(groups["tensor"], tensor_communication)
        domain, experts = domain_axis(groups["domain"]), expert_axis(groups["experts"])
        return cls(domain, tensor, experts, groups["pipeline"].size, world, groups)

    @classmethod
    def of_first_rank(cls, *, domain: int = 1, tensor: int = 1, experts: int = 1, pipeline: int = 1) -> ModelAxes:
        """Without the other ranks, for forecasts: the first rank has the largest part."""
        return cls(DomainAxis(size=domain), TensorAxis(size=tensor), ExpertAxis(size=experts), pipeline)

    def uncompared(self) -> ModelAxes:
        """For built-in layers, which make the same calls on all ranks: hosts queue them on GPUs without meeting."""
        if not self.groups:
            return self
        domain, tensor, experts = self.domain, self.tensor, self.experts
        of_domain, of_tensor, of_experts = (self.groups[axis] for axis in ("domain", "tensor", "experts"))
        swap: Callable[..., Any] = domain.swap
        start: Callable[..., Any] | None = tensor.start_sum
        domain = replace(
            domain,
            swap=partial(swap, compare=False),
            sum=partial(_sum, of_domain),
            all_to_all=partial(_all_to_all, of_domain),
        )
        if start and tensor.stack:  # not "central"
            tensor = replace(
                tensor,
                start_sum=partial(start, compare=False),
                stack=partial(tensor.stack, compare=False),
                sum=partial(_sum, of_tensor),
                all_to_all=partial(_all_to_all, of_tensor),
            )
        experts = replace(experts, all_to_all=partial(_all_to_all, of_experts))
        return replace(self, domain=domain, tensor=tensor, experts=experts)

    @property
    def ranks(self) -> RankGroup:
        """Those of `world`, or only this process."""
        return self.world.rank_group if self.world else ALONE


def tensor_axis(group: Group, communication: str = "distributed") -> TensorAxis:
    """`communication`: the setting `parallel.tensor_communication`. All ranks of the group."""
    if communication == "central":
        return TensorAxis(group.rank, group.size, partial(group.all_reduce, algorithm="naive"))
    exchanges = TensorExchanges(group, SplitPhaseSum(group).start)
    return TensorAxis(
        group.rank, group.size, _stable_sum(group), exchanges.start_sum, group.all_to_all, stack=exchanges.stack
    )


def domain_axis(group: Group) -> DomainAxis:
    """All ranks of the group."""
    return DomainAxis(group.rank, group.size, Neighbours(group).swap, _stable_sum(group), group.all_to_all)


def expert_axis(group: Group) -> ExpertAxis:
    """All ranks of the group."""
    return ExpertAxis(group.rank, group.size, group.all_to_all)


def _stable_sum(group: Group) -> Callable[..., Any]:
    return partial(group.all_reduce, algorithm=STABLE)


def _sum(group: Group, array: Any) -> Any:
    if group.transport(array):
        return group.all_reduce_async(array, compare=False).wait()
    return group.all_reduce(array, algorithm=STABLE)


def _all_to_all(group: Group, arrays: Sequence[Any], lengths: Sequence[int] = ()) -> list[Any]:
    if lengths and (transport := group.transport(arrays[0])):
        return operations.all_to_all(transport, arrays, lengths).run()
    return group.all_to_all(arrays, lengths)
