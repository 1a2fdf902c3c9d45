"""Reductions over ranks, with scaling factors before and after."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

import numpy as np

from hpctrain.collectives import by_size
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.operation import Op
from hpctrain.compat.horovod.adasum import adasum_steps
from hpctrain.compat.horovod.sums import ScaleFactors


class ReduceOp(Enum):
    """Average is the sum divided by the number of ranks, rounded towards zero for integers.

    For Adasum see `adasum.py`.
    """

    Average = "average"
    Sum = "sum"
    Adasum = "adasum"
    Min = "min"
    Max = "max"
    Product = "product"

    @property
    def is_sum(self) -> bool:
        """Whether ranks can take part with zeros."""
        return self in (ReduceOp.Average, ReduceOp.Sum)

    @property
    def pairwise(self) -> Op:
        """The operation that combines the numbers of two ranks. Not for Adasum."""
        return Op.SUM if self.is_sum else Op.named(self.value)


def named_op(op: ReduceOp | None, average: bool | None) -> ReduceOp:
    """`op`, or the equivalent of the older argument `average`; Average without both. Raises ValueError for both."""
    if average is None:
        return ReduceOp.Average if op is None else ReduceOp(op)
    if op is not None:
        raise ValueError(f"allreduce: give op={op} or average={average}, not both")
    return ReduceOp.Average if average else ReduceOp.Sum


@dataclass(frozen=True)
class Reduction:
    """An operation over several ranks; numbers are multiplied by `prescale` before it and by `postscale` after it."""

    op: ReduceOp
    num_ranks: int
    prescale: float = 1.0
    postscale: float = 1.0

    def __str__(self) -> str:
        factors = {"prescale_factor": self.prescale, "postscale_factor": self.postscale}
        return f"op={self.op.name}" + "".join(f", {name}={factor}" for name, factor in factors.items() if factor != 1)

    @property
    def scaling(self) -> ScaleFactors:
        """The scaling after the numbers of all ranks are combined."""
        return ScaleFactors(self.num_ranks if self.op is ReduceOp.Average else 1, self.postscale)

    def steps(self, comm: Communicator, arrays: Sequence[np.ndarray]) -> Steps[None]:
        """Combine arrays of all ranks in place, one after the other. All ranks."""
        for array in arrays:
            if self.op is ReduceOp.Adasum:
                yield from adasum_steps(comm, array.reshape(-1))
            else:
                yield from by_size.all_reduce_steps(comm, array, self.op.pairwise)
            self.scaling.apply(array)
