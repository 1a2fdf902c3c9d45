"""`FiniteWeights`: lets a loop check the weights of all stages for NaN and infinity, as in `p.isfinite().all()`.

The stage that has a weight computes such a check alone, so it cannot answer the others then. Instead each stage sums
its weights after a step, and tells the others which are not finite. Norms are not shared in this way: a program that
adds those of its ranks would silently count each weight once for every stage.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from hpctrain.parallel.meetings import Meetings
from hpctrain.torch_support.torch_part import plain


class FiniteWeights:
    """What the ranks of a pipeline know about each other's parameters, since the last `exchange`."""

    def __init__(self, module: torch.nn.Module, stage: torch.nn.Module, meetings: Meetings) -> None:
        """`stage` has the blocks of `module` on this rank. All ranks."""
        self._names: dict[torch.Tensor, str] = {parameter: name for name, parameter in module.named_parameters()}
        self._local = [*stage.parameters()]
        self._meetings = meetings
        self._known: set[torch.Tensor] = set()
        self._failed: set[tuple[str, str]] = set()  # the name of a parameter, and "isnan" or "isinf"
        self.exchange("ends distribute()")

    def exchange(self, action: str) -> None:
        """Called on all ranks after this `action`, which may have changed weights."""
        self.forget()
        failed = set()
        with plain(), torch.no_grad():
            for parameter in self._local:
                if parameter.sum().isfinite():
                    continue
                if parameter.isnan().any():
                    failed.add((self._names[parameter], "isnan"))
                if parameter.isinf().any():
                    failed.add((self._names[parameter], "isinf"))
        self._failed = self._meetings.union(action, failed)
        self._known = {*self._names}

    def forget(self, parameter: torch.Tensor | None = None) -> None:
        """The loop has changed this parameter; by default any."""
        if parameter is None:
            self._known.clear()
        else:
            self._known.discard(parameter)

    def answers(self, parameter: torch.Tensor, test: str) -> Mapping[str, bool]:
        """The results of "all" or "any", as far as they are known, for a `test`: "isfinite", "isnan" or "isinf"."""
        if parameter not in self._known:
            return {}
        name = self._names[parameter]
        if test == "isfinite":
            return {"all": self._failed.isdisjoint([(name, "isnan"), (name, "isinf")])}
        return {"any": (name, test) in self._failed}
