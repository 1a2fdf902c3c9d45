"""A ratio in words, so that a reader who skims cannot take a loss for a win."""

from __future__ import annotations

from benchmarks.harness.summary import Spread

TIME, MEMORY = ("faster", "slower"), ("smaller", "larger")


def verdict(ours: float, theirs: float, words: tuple[str, str] = TIME, in_turns: Spread | None = None) -> str:
    """Less is better. The factor is that of the two figures beside it, so a reader can check it, and is never below 1.

    `in_turns`: ours over theirs within each turn, where a drift of the machine cancels. It decides what is noise.
    """
    better, worse = words
    is_better = ours < theirs
    factor = max(ours, theirs) / min(ours, theirs)
    said = f"{factor:.2f}\N{MULTIPLICATION SIGN} {better if is_better else worse}"
    if in_turns:
        is_clear = in_turns.high < 1 if is_better else in_turns.low > 1
        if not is_clear:
            return f"within noise ({said})"
    return said if is_better else f"**{said}**"
