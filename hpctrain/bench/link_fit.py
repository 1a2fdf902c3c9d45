"""Fit of the alpha-beta model: seconds a step and a byte on each link level, from measured times."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hpctrain.collectives.tuning.shape import Shape
from hpctrain.costs.collectives import ALL_REDUCES_BY_MESSAGES, MODELS, Path, shared_path
from hpctrain.costs.links import Link, Links

Times = Mapping[int, Mapping[str, float]]
"""Seconds by size and algorithm."""


@dataclass(frozen=True)
class LinkFit:
    """A link, and the median relative error of the times that it predicts."""

    link: Link
    error: float


def fit_level(shape: Shape, times: Times, level: str) -> LinkFit | None:
    """One field of `Links` from times in one shape; None where that shape does not show it."""
    size = shape.num_nodes * shape.ranks_per_node
    points: list[tuple[Path, float]] = []
    for num_bytes, seconds in times.items():
        if level == "shared" and shape.num_nodes == 1:
            points += [(shared_path(size, num_bytes), seconds[name]) for name in seconds if name == "node_shared"]
        if (level, shape.num_nodes == 1) in (("messages", True), ("between", False)):
            names = [name for name in ALL_REDUCES_BY_MESSAGES if name in seconds]
            points += [(MODELS[name](size, num_bytes), seconds[name]) for name in names]
    return fit(points)


def fit(points: Sequence[tuple[Path, float]]) -> LinkFit | None:
    """alpha and beta, neither negative, by least squares of the relative error: every size has the same weight.

    None if the points do not determine them: fewer than two, or no bytes moved.
    """
    rows = np.array([[path.steps / seconds, path.bytes_carried / seconds] for path, seconds in points])
    if len(rows) < 2 or not rows.any(axis=0).all():
        return None
    candidates = []
    for columns in ([0, 1], [0], [1]):  # if the best alpha or beta is negative, fit without it
        solution = np.zeros(2)
        solution[columns] = np.linalg.lstsq(rows[:, columns], np.ones(len(rows)), rcond=None)[0]
        if (solution >= 0).all():
            errors = np.abs(rows @ solution - 1)
            candidates.append((float((errors**2).sum()), solution, float(np.median(errors))))
    _, (alpha, beta), error = min(candidates, key=lambda candidate: candidate[0])
    return LinkFit(Link(float(alpha), float(beta)), error)


def links_of(fits: Mapping[str, LinkFit]) -> Links:
    """The links, without the errors of the fits."""
    return Links(**{level: found.link for level, found in fits.items()})
