"""Compares the optimizers of all ranks: only if they are alike, the same gradients change weights in the same way.

Ranks announce a description of their optimizer together with the gradients, so this needs no further messages. Before
the first step they also compare some weights.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from zlib import crc32

import torch

from hpctrain.collectives.agreement import are_equal, moments
from hpctrain.compat.horovod.negotiation import Announcement, Operation
from hpctrain.compat.horovod.process_sets import ProcessSet
from hpctrain.compat.horovod.reduce_op import ReduceOp
from hpctrain.compat.horovod.torch_allreduce import allreduce_async_
from hpctrain.compat.horovod.torch_handles import Handle, host_array, synchronize
from hpctrain.optim.options import OptionsChecksum

_NUM_SAMPLES = 16  # weights of each parameter


class OptimizerAgreement:
    """The comparison for one optimizer. All ranks of `process_set` call both methods in each step."""

    def __init__(self, process_set: ProcessSet, layout: str) -> None:
        """`layout`: a description of the parameters, which the first step compares."""
        self._process_set, self._layout = process_set, layout
        self._has_stepped = False
        self._options = OptionsChecksum()
        self._handles: list[Handle] = []  # in progress

    def begin(self, optimizer: torch.optim.Optimizer, names: Mapping[torch.Tensor, str]) -> None:
        """Start it, unless it is in progress. `names` are those of the parameters.

        Options count from the second step: until then a script may copy those of one rank.
        """
        if self._handles:
            return
        first = next(iter(names.values()))
        states = [state for parameter in names if (state := optimizer.state.get(parameter))]
        description = "no state"
        if states:
            description = f"state of {len(states)} parameters: {', '.join(sorted(set().union(*states)))}"
        if self._has_stepped:
            rates = ", ".join(str(float(group["lr"])) for group in optimizer.param_groups if "lr" in group)
            description += f", lr={rates} (checksum of all options: {self._options.of([optimizer])})"
        said = Announcement(f"optimizer.{first} (see broadcast_optimizer_state)", "barrier", description)
        self._handles.append(Handle(self._process_set, Operation(said), lambda _: None))
        if not self._has_stepped:
            said = Announcement(f"parameters.{first}", "barrier", self._layout)
            self._handles.append(Handle(self._process_set, Operation(said), lambda _: None))
            few = (host_array(parameter.detach().reshape(-1)[:_NUM_SAMPLES].clone()) for parameter in names)
            number = crc32(b"".join(array.tobytes() for array in few)) & 0xFFFF
            sums = torch.tensor([1, *moments(number)])
            handle = allreduce_async_(sums, None, f"weights.{first}", ReduceOp.Sum, process_set=self._process_set)
            self._handles.append(handle.then(partial(_warn, self._process_set)))

    def finish(self) -> None:
        """Wait for it. Raises HorovodInternalError on all ranks if optimizers differ."""
        handles, self._handles, self._has_stepped = self._handles, [], True
        with ExitStack() as waits:  # also after an error, so that the names of all are free again
            for handle in handles:
                waits.callback(synchronize, handle)


def _warn(process_set: ProcessSet, sums: torch.Tensor) -> None:
    """Not a method: names of operations would be in use until Python collects cycles."""
    num_ranks, *checksums = sums.tolist()
    if not are_equal(num_ranks, checksums) and process_set.rank() == 0:
        warnings.warn(
            "DistributedOptimizer: ranks start with different weights, and will keep them different: call "
            "hvd.broadcast_parameters(model.state_dict(), root_rank=0) before the first step",
            stacklevel=2,
        )
