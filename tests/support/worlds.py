"""Which cases of a parallel test run in which worlds. All cases in all worlds would take most of a day.

`make test` runs `core_share`, `make test-features` runs `quick_share`, `make test-all` runs `release_share`, and
`FEATURE=...` runs `both_shares`. They choose by the names of the cases, so that all ranks and launches agree.
"""

from typing import NamedTuple
from zlib import crc32

from support.pairs import covering, pairs_of

LARGEST_WORLD = 4
_QUICK_SIZES = 2, 2, 2, 2, 2, 2, 2, 3  # on two cores, more ranks take much longer


class Place(NamedTuple):
    """A kind of world that tests run in."""

    has_mpi: bool
    size: int


class Case(NamedTuple):
    """A test with its parameters. `values` has a key for the value of each, and `places` are those that it fits."""

    name: str
    values: tuple
    places: tuple[Place, ...]
    is_slow: bool
    is_one_of_many: bool

    @property
    def number(self):
        return crc32(self.name.encode())

    @property
    def usual_place(self):
        several = [place for place in self.places if place.has_mpi and place.size > 1] or self.places
        sizes = (2, 3, 4) if self.is_slow else _QUICK_SIZES
        size = sizes[self.number // 8 % len(sizes)]
        return min(several, key=lambda place: abs(place.size - size))


def quick_share(cases, in_every_world):
    """Pairs of a case and a place. Of the cases that are not slow, a third runs, and at least one."""
    cases = sorted((case for case in cases if not case.is_slow), key=lambda case: case.number)
    if any(case.is_one_of_many for case in cases):
        cases = cases[::20]
    elif not all("refused" in case.name for case in cases):  # a refusal costs next to nothing
        cases = cases[::3]
    share = {(case, case.usual_place) for case in cases}
    if in_every_world:
        share |= _further(cases, share, lambda case, place: {place})
    return share


def core_share(cases, in_every_world):
    """The quick share, with each case in its usual world only."""
    return quick_share(cases, in_every_world=False)


def both_shares(cases, in_every_world):
    """All that any tier runs."""
    return quick_share(cases, in_every_world) | further_share(cases, in_every_world)


def release_share(cases, in_every_world):
    """The quick share, and a third of the further one. So each test runs at least once."""
    further = sorted(further_share(cases, in_every_world), key=lambda run: crc32(f"{run[1]} {run[0].name}".encode()))
    has_slow = any(case.is_slow for case in cases)
    # Of the runs of a quick test, a third and not more: most tests have only two further runs.
    start = 0 if has_slow or not cases else cases[0].number % 3
    return quick_share(cases, in_every_world) | set(further[start::3])


def further_share(cases, in_every_world):
    """Each other case once, but of `many_cases` each pair of values. A quick test meets one, two and more ranks."""

    def goals(case, place):
        of_world = {min(place.size, 3)}
        if in_every_world:
            of_world = {place}
        if case.is_one_of_many and len(case.values) > 1:
            return of_world | pairs_of(case.values)
        return of_world | {case.name}

    share = {(case, case.usual_place) for case in cases if case.is_slow}
    return share | _further([case for case in cases if not case.is_slow], quick_share(cases, in_every_world), goals)


def _further(cases, share, goals):
    """The runs that reach the goals which `share` leaves."""

    def goals_of(run):
        case, place = run
        if place.size == 1 and case.usual_place.size > 1:  # one rank shows too little of a case to stand for others
            return goals(case, place) - goals(case, case.usual_place)
        return goals(case, place)

    runs = [(case, place) for case in cases for place in case.places]
    reached = set().union(*map(goals_of, share))
    return set(covering(runs, goals_of, lambda run: f"{run[1]} {run[0].name}", reached))
