"""The privacy accountants of Opacus: the epsilon of some steps, and the noise for an epsilon."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from math import inf, isfinite, sqrt
from typing import Any

History = Mapping[float, int]
"""The number of steps with each noise multiplier."""

_LEAST_NOISE, _MOST_NOISE = 0.01, 1e4
_LEAST_SPENT = 0.998  # of a budget
_MOST_FOR_PRV = 100.0  # its grid grows with epsilon, and its exponentials overflow


@dataclass(frozen=True)
class Accountant:
    """For the Gaussian mechanism on Poisson samples. `kind`: "rdp" or "prv"."""

    kind: str
    rate: float
    delta: float

    def rdp_epsilon(self, history: History) -> float:
        """By Rényi differential privacy. It takes microseconds for multipliers that it has seen."""
        from opacus.accountants.analysis.rdp import get_privacy_spent

        if not history:
            return 0.0
        total = sum(_rdp_of_step(self.rate, noise) * steps for noise, steps in history.items())
        with warnings.catch_warnings(action="ignore"):  # that further orders might give a lower bound
            return max(float(get_privacy_spent(orders=_orders(), rdp=total, delta=self.delta)[0]), 0.0)

    def epsilon(self, history: History) -> float:
        """Both accountants give upper bounds, so RDP stands in where PRV has no result."""
        from opacus.accountants import PRVAccountant

        bound = self.rdp_epsilon(history)
        if self.kind == "rdp" or not 0 < bound < _MOST_FOR_PRV:
            return bound
        accountant = PRVAccountant()
        accountant.history = [(noise, self.rate, steps) for noise, steps in history.items()]
        try:
            with warnings.catch_warnings(action="ignore"):
                found = float(accountant.get_epsilon(self.delta))
        except (RuntimeError, ValueError):
            return bound
        return min(max(found, 0.0), bound) if isfinite(found) else bound

    def find_noise(self, budget: float, history_with: Callable[[float], History], guess: float) -> float:
        """The multiplier whose history just stays within the budget: `guess` if that does, and inf if none does.

        The search of Opacus cannot count steps that were made before.
        """
        low, high, noise = 0.0, inf, guess
        while _LEAST_NOISE < noise < _MOST_NOISE and high > low * 1.0001:
            epsilon = self.epsilon(history_with(noise))
            if _LEAST_SPENT * budget <= epsilon <= budget:
                return noise
            low, high = (low, noise) if epsilon < budget else (noise, high)
            noise = 2 * low if high == inf else sqrt(low * high) or high / 2
        return high


def is_used_up(budget: float, spent: float) -> bool:
    """Whether no more is left than `find_noise` leaves."""
    return spent >= _LEAST_SPENT * budget


def _orders() -> Any:
    from opacus.accountants import RDPAccountant

    return RDPAccountant.DEFAULT_ALPHAS


@lru_cache(1024)
def _rdp_of_step(rate: float, noise: float) -> Any:
    from opacus.accountants.analysis.rdp import compute_rdp

    return compute_rdp(q=rate, noise_multiplier=noise, steps=1, orders=_orders())
