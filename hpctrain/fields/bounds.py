"""The bounds of the targets, such as 0 for rain: those that the files declare, or that the training period shows."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from hpctrain.fields.scaling import FieldScaling
from hpctrain.fields.schema import TARGET, FieldSchema

_PILE = 0.005  # the share of the values at an extreme that makes it a bound
_NEAR_ZERO = 0.01  # in deviations


@dataclass(frozen=True)
class Extremes:
    """Arrays are (2, channels): the least value and the negated greatest, and how often each occurs."""

    least: np.ndarray
    numbers: np.ndarray
    num_values: np.ndarray

    @classmethod
    def of(cls, values: np.ndarray) -> Extremes:
        """`values`: (rows, channels, height, width)."""
        axes = 0, 2, 3
        least, most = np.fmin.reduce(values, axes, initial=np.inf), np.fmax.reduce(values, axes, initial=-np.inf)
        numbers = [np.count_nonzero(values == extreme[:, None, None], axes) for extreme in (least, most)]
        return cls(np.stack([least, -most]), np.stack(numbers), np.count_nonzero(~np.isnan(values), axes))

    def __add__(self, other: Extremes) -> Extremes:
        least = np.minimum(self.least, other.least)
        numbers = self.numbers * (self.least == least) + other.numbers * (other.least == least)
        return Extremes(least, numbers, self.num_values + other.num_values)

    def reached_bounds(self, scaling: FieldScaling) -> np.ndarray:
        """(2, channels), and infinite for none: where values pile up, or come down to 0 and no further."""
        least, most = self.least[0], -self.least[1]
        is_piled = (self.numbers >= np.maximum(_PILE * self.num_values, 3)) & (least < most)
        ends_at_zero = (least >= 0) & (least < most) & (least <= _NEAR_ZERO * scaling.deviation[TARGET].ravel())
        lower = np.where(is_piled[0], least, np.where(ends_at_zero, 0, -np.inf))
        return np.stack([lower, np.where(is_piled[1], most, np.inf)]).astype(np.float64)


def chosen_bounds(
    schema: FieldSchema, reached: np.ndarray, valid: Mapping[str, list[float]], given: Mapping[str, list[float]]
) -> np.ndarray:
    """`valid`: the valid range of each target. `given`: the table of data.bounds, which overrules the others."""
    bounds = reached.copy()
    for variable, channels in schema.channels(TARGET):
        declared = np.reshape(given.get(variable.name, valid[variable.name]), (2, 1))
        in_data = reached[:, channels]
        is_declared = np.isinf(in_data) | (variable.name in given)
        bounds[:, channels] = np.where(is_declared, declared, in_data)
    return bounds


def bounds_in_words(schema: FieldSchema, bounds: np.ndarray) -> str:
    """Such as "rain >= 0", with the widest of the levels that have bounds; empty if there are none."""
    words = []
    for variable, channels in schema.channels(TARGET):
        lower, upper = (side[np.isfinite(side)] for side in bounds[:, channels])
        words += [f"{variable.name} >= {lower.min():g}"] if len(lower) else []
        words += [f"{variable.name} <= {upper.max():g}"] if len(upper) else []
    return ", ".join(words)
