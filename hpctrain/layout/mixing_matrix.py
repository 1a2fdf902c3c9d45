"""A mixing matrix given by the user: read from a file, and refused if ranks would not converge to a common value."""

from __future__ import annotations

import re
from enum import Enum
from pathlib import Path

import numpy as np

from hpctrain.base.text import read_text
from hpctrain.errors import SettingsError

# Tolerance for sums; smaller weights count as 0.
TOLERANCE = 1e-8
_MOST_NAMED = 8


class Stochastic(Enum):
    """What has to sum to 1 in a mixing matrix W, where row i has the weights of the sources of rank i.

    If columns sum to 1, the sum over ranks is preserved; if rows sum to 1, ranks with equal values stay equal. Plain
    gossip needs both. Push-sum (Kempe, Dobra and Gehrke 2003) also sends a number by which it divides, and needs only
    the columns.
    """

    DOUBLY = ("row", "column")
    COLUMNS = ("column",)


def read_matrix(path: str | Path, size: int, stochastic: Stochastic) -> np.ndarray:
    """The mixing matrix of `size` ranks from a file, (size, size) float64, checked by `check_matrix`.

    A file whose name ends in .npy is read by NumPy; any other is text: a line for each row, numbers separated by commas
    or spaces, and comments from # on.

    Raises SettingsError, with the name of the file, if it cannot be read or is refused.
    """
    path = Path(path)
    try:
        matrix = _read_npy(path) if path.suffix == ".npy" else _read_text(path)
        check_matrix(matrix, size, stochastic)
    except (OSError, ValueError, SettingsError) as error:
        raise SettingsError(f"parallel.mixing_matrix {path}: {error}") from error
    return matrix


def check_matrix(matrix: np.ndarray, size: int, stochastic: Stochastic) -> None:
    """Refuse a matrix with which `size` ranks would not converge to their mean.

    An accepted matrix is float64 (size, size). Its weights are finite and not negative; its rows and columns, as
    `stochastic` requires, sum to 1 within 1e-8; every rank reaches every other one, possibly through others
    (irreducible), and from some round on in each round (aperiodic). Then one eigenvalue is 1, and the others are
    smaller in modulus (theorem of Perron and Frobenius).

    Raises SettingsError with the first wrong row, column or entry, or with the ranks that are not connected.
    """
    if matrix.shape != (size, size):
        shape = " x ".join(map(str, matrix.shape)) or "a single number"
        raise SettingsError(f"{size} ranks need {size} x {size} weights, but the file contains {shape}")
    wrong = np.argwhere(~(np.isfinite(matrix) & (matrix >= 0)))
    if len(wrong):
        row, column = wrong[0]
        raise SettingsError(
            f"the weight of rank {column} for rank {row} (row {row}, column {column}, counted from 0) is "
            f"{matrix[row, column]:g}: weights must be finite and not negative"
        )
    _check_sums(matrix, stochastic)
    _check_agreement(matrix > TOLERANCE)


def _check_sums(matrix: np.ndarray, stochastic: Stochastic) -> None:
    sums = {"row": matrix.sum(axis=1), "column": matrix.sum(axis=0)}
    wrong = {kind: np.flatnonzero(np.abs(totals - 1.0) > TOLERANCE) for kind, totals in sums.items()}
    for kind in stochastic.value:
        if len(wrong[kind]):
            first = wrong[kind][0]
            advice = "" if len(wrong["column"]) else '; columns do, and parallel.gossip="push_sum" needs no more'
            raise SettingsError(
                f"{kind} {first} (counted from 0) sums to {sums[kind][first]:.10g}; "
                f"every {' and every '.join(stochastic.value)} has to sum to 1, within {TOLERANCE:g}{advice}"
            )


def _check_agreement(links: np.ndarray) -> None:
    """`links[i, j]`: rank i receives from rank j.

    The period of a strongly connected graph is the greatest common divisor of distance(i) + 1 - distance(j) over its
    links, with distances from any rank (Denardo 1977, "Periods of connected networks").
    """
    distances = _distances(links)
    # Ranks that reach rank 0, and ranks that rank 0 does not reach: the other ranks never reach them.
    for unreached in (distances >= 0, _distances(links.T) < 0):
        if unreached.any() and not unreached.all():
            raise SettingsError(f"the weights of {_ranks(~unreached)} never reach {_ranks(unreached)}")
    receivers, senders = np.nonzero(links)
    period = np.gcd.reduce(distances[receivers] + 1 - distances[senders])
    if period > 1:
        raise SettingsError(
            f"the ranks are {period} groups that only swap their weights and never mix them; one is "
            f"{_ranks(distances % period == 0)}. Set a positive weight on the diagonal"
        )


def _distances(links: np.ndarray) -> np.ndarray:
    """Number of links on the shortest path from rank 0 to each rank, (size,) int64; -1: no path. Breadth first."""
    distances = np.full(len(links), -1)
    distances[0] = 0
    frontier = np.array([0])
    while len(frontier):
        reached = links[frontier].any(axis=0) & (distances < 0)
        distances[reached] = distances[frontier[0]] + 1
        frontier = np.flatnonzero(reached)
    return distances


def _ranks(mask: np.ndarray) -> str:
    """ "rank 3", "ranks 0, 1"."""
    ranks = np.flatnonzero(mask)
    more = f" and {len(ranks) - _MOST_NAMED} more" if len(ranks) > _MOST_NAMED else ""
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks[:_MOST_NAMED]))}{more}"


def _read_npy(path: Path) -> np.ndarray:
    with path.open("rb") as file:
        matrix = np.lib.format.read_array(file, allow_pickle=False)
    if matrix.dtype.kind not in "fiu":
        raise ValueError(f"it contains {matrix.dtype}, but weights must be real numbers")
    return np.asarray(matrix, dtype=np.float64)


def _read_text(path: Path) -> np.ndarray:
    rows: list[list[float]] = []
    for number, line in enumerate(read_text(path).splitlines(), start=1):
        words = re.split(r"\s*,\s*|\s+", line.partition("#")[0].strip())
        if words == [""]:
            continue
        try:
            rows.append([float(word) for word in words])
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from error
        if len(rows[-1]) != len(rows[0]):
            raise ValueError(f"line {number} has {len(rows[-1])} numbers, but the first row has {len(rows[0])}")
    return np.array(rows, dtype=np.float64)
