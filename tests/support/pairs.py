"""Few cases in place of a full product. Most faults need only two features to meet."""

from itertools import combinations
from zlib import crc32


def pairs_of(values):
    return {*combinations(enumerate(values), 2)}


def covering(cases, goals_of=pairs_of, name_of=str, reached=()):
    """Some of `cases`, which together reach the goals of all, by default every pair of values in the tuples.

    The choice follows from their names, so it is the same in every process. `reached`: goals that need no case.
    """
    shuffled = sorted(cases, key=lambda case: crc32(name_of(case).encode()))
    goals = [goals_of(case) for case in shuffled]
    reached = set(reached)
    chosen = []
    for least_gain in range(max(map(len, goals), default=0), 0, -1):
        for case, case_goals in zip(shuffled, goals, strict=True):
            if len(case_goals - reached) >= least_gain:
                chosen.append(case)
                reached |= case_goals
    return sorted(chosen, key=name_of)
