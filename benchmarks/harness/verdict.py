"""A ratio in words, so that a reader who skims cannot take a loss for a win, nor noise for either."""

from __future__ import annotations

from collections.abc import Sequence
from math import comb
from statistics import median

TIME, MEMORY = ("faster", "slower"), ("smaller", "larger")
CHANCE = 0.1  # at most, of a verdict between two equal programs


def verdict(ratios: Sequence[float], words: tuple[str, str] = TIME) -> str:
    """`ratios`: ours over theirs within each turn, where a drift of the machine cancels. Less is better."""
    better, worse = words
    ratio, num_turns = median(ratios), len(ratios)
    is_better = ratio < 1
    if is_better:
        said, wins = f"{1 / ratio:.2f}\N{MULTIPLICATION SIGN} {better}", sum(turn < 1 for turn in ratios)
    else:
        said, wins = f"{ratio:.2f}\N{MULTIPLICATION SIGN} {worse}", sum(turn > 1 for turn in ratios)
    if chance_of(num_turns, num_turns) > CHANCE:
        return f"too few repeats ({said}, {wins} of {num_turns})"
    if chance_of(wins, num_turns) > CHANCE:
        return f"within noise ({said}, {wins} of {num_turns})"
    if not is_better:
        said = f"**{said}**"
    return f"{said} ({wins} of {num_turns})"


def chance_of(wins: int, num_turns: int) -> float:
    """The two-sided sign test: how often either of two equal programs wins at least so many turns."""
    outcomes = sum(comb(num_turns, number) for number in range(wins, num_turns + 1))
    return min(1.0, 2 * outcomes / 2**num_turns)
