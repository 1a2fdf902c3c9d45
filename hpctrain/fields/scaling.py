"""`FieldScaling`: the means and deviations of the training period, by which a model sees numbers near 1."""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np

from hpctrain.fields.schema import TARGET

_ROUNDING = 1e-7  # relative to the mean: a smaller deviation is that of a constant
LEAST_CHANGE = 1e-4  # relative to the deviation: float32 could not hold a smaller change of a standardised state


@dataclass(frozen=True)
class FieldScaling:
    """Each array has the shape (channels, 1, 1), in float64.

    Attributes:
        mean, deviation: by role, over all unmasked points and times.
        change: of the targets: the root mean square of their change in a step, in units of `deviation`.
        masked: by role, the numbers of the channels that have missing values.
    """

    mean: dict[str, np.ndarray]
    deviation: dict[str, np.ndarray]
    change: np.ndarray
    masked: dict[str, list[int]]

    def standardised(self, role: str, values: np.ndarray) -> np.ndarray:
        """Convert (..., channels, height, width) to float32. It overwrites `values`."""
        values -= self.mean[role].astype(values.dtype)
        values /= self.deviation[role].astype(values.dtype)
        return values.astype(np.float32, copy=False)

    def in_units(self, states: np.ndarray) -> np.ndarray:
        """Standardised targets, (..., channels, height, width), in the units of the files and in float64."""
        return np.asarray(states * self.deviation[TARGET] + self.mean[TARGET])


@dataclass
class ChannelSums:
    """Sums over the finite values of each channel, in float64. `num_values` includes the missing ones."""

    num_values: np.ndarray
    num_finite: np.ndarray
    total: np.ndarray
    squares: np.ndarray

    @classmethod
    def of(cls, values: np.ndarray) -> ChannelSums:
        """`values`: (rows, channels, height, width)."""
        is_finite, axes = ~np.isnan(values), (0, 2, 3)
        finite = np.where(is_finite, values, 0).astype(np.float64, copy=False)
        num_values = np.full(values.shape[1], values[:, :1].size)
        return cls(num_values, is_finite.sum(axes), finite.sum(axes), np.einsum("tcyx,tcyx->c", finite, finite))

    def __add__(self, other: ChannelSums) -> ChannelSums:
        return ChannelSums(*(getattr(self, field.name) + getattr(other, field.name) for field in fields(self)))

    @property
    def mean(self) -> np.ndarray:
        """0 without values."""
        count = np.maximum(self.num_finite, 1)
        return np.asarray(self.total / count)

    @property
    def mean_square(self) -> np.ndarray:
        """0 without values."""
        count = np.maximum(self.num_finite, 1)
        return np.asarray(self.squares / count)

    @property
    def deviation(self) -> np.ndarray:
        """For a channel that does not vary, the size of its value, or 1."""
        deviation = np.sqrt((self.mean_square - self.mean**2).clip(min=0))
        return np.where(deviation > _ROUNDING * abs(self.mean), deviation, np.where(self.mean, abs(self.mean), 1.0))


def scaling_of(sums: dict[str, ChannelSums], changes: ChannelSums) -> FieldScaling:
    """`sums`: by role. `changes`: of the targets in one step."""
    change = (np.sqrt(changes.mean_square) / sums[TARGET].deviation).clip(min=LEAST_CHANGE)
    return FieldScaling(
        {role: of_role.mean.reshape(-1, 1, 1) for role, of_role in sums.items()},
        {role: of_role.deviation.reshape(-1, 1, 1) for role, of_role in sums.items()},
        change.reshape(-1, 1, 1),
        {role: np.flatnonzero(of_role.num_finite < of_role.num_values).tolist() for role, of_role in sums.items()},
    )
