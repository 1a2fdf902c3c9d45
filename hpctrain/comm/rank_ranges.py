"""Sets of ranks as short text: "0-2,5" for 0, 1, 2 and 5; "0-12:4" for 0, 4, 8 and 12."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain


def ranges(ranks: Iterable[int]) -> str:
    """The ranks as runs of equal steps, the steps of 1 left out."""
    ordered, parts, done = sorted(set(ranks)), [], 0
    if len(ordered) > 1 and ordered[-1] - ordered[0] == len(ordered) - 1:  # most are, and may be long
        return f"{ordered[0]}-{ordered[-1]}"
    while done < len(ordered):
        run = _run_from(ordered, done)
        done += len(run)
        step = run[1] - run[0] if len(run) > 1 else 1
        parts.append(f"{run[0]}" if len(run) == 1 else f"{run[0]}-{run[-1]}" + (f":{step}" if step > 1 else ""))
    return ",".join(parts)


def ranks_in(words: str) -> set[int]:
    """The ranks in a text written by `ranges`. Raises ValueError for other text."""
    return {*chain.from_iterable(runs_in(words))}


def runs_in(words: str) -> Iterator[range]:
    """The same ranks as runs, which take no memory."""
    for part in filter(None, words.split(",")):
        run, _, step = part.partition(":")
        first, _, last = run.partition("-")
        yield range(int(first), int(last or first) + 1, int(step or 1))


def named(ranks: Iterable[int]) -> str:
    """ "rank 3", "ranks 0-2, 5"."""
    words = ranges(ranks)
    return f"rank{'' if words.isdecimal() else 's'} {words.replace(',', ', ')}"


def ranks_by_text(texts: Iterable[tuple[int, str]]) -> dict[str, list[int]]:
    """The ranks that have each text, given pairs of a rank and its text."""
    ranks: dict[str, list[int]] = {}
    for rank, text in texts:
        ranks.setdefault(text, []).append(rank)
    return ranks


def listed_by_rank(texts: Iterable[tuple[int, str]]) -> str:
    """ "ranks 0-2: barrier; rank 3: broadcast", given pairs of a rank and its text."""
    return "; ".join(f"{named(ranks)}: {text}" for text, ranks in ranks_by_text(texts).items())


def _run_from(ranks: list[int], first: int) -> list[int]:
    """The longest arithmetic sequence from this position; with a step larger than 1 it needs at least three ranks."""
    end = first + 1
    step = ranks[end] - ranks[first] if end < len(ranks) else 1
    while end < len(ranks) and ranks[end] - ranks[end - 1] == step:
        end += 1
    return ranks[first : end if step == 1 or end - first > 2 else first + 1]
