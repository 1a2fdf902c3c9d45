"""`python -m hpctrain.bench collectives`, alone or under mpirun or srun: the speed of the collectives."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from hpctrain.base.printable import say
from hpctrain.bench.arguments import BenchOptions, parse
from hpctrain.errors import HpctrainError
from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.fast_exit import fast_exit
from hpctrain.resilience.fatal import end_world, refuse

if TYPE_CHECKING:
    from hpctrain.launch.world import World


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, print and write; returns the exit code. All ranks."""
    prints = detect_launcher().rank == 0
    try:
        asked = parse(sys.argv[1:] if arguments is None else arguments)
        if isinstance(asked, str):
            say(asked if prints else "", end="")
            return 0
        from hpctrain.launch.world import join  # imports NumPy, which must find its threads in the environment

        world = join(tuning=str(asked.grade or ""))
    except HpctrainError as error:
        return refuse(error, prints)
    try:
        return _run(world, asked)
    except HpctrainError as error:
        end_world(error, world.group.comm, None)


def _run(world: World, asked: BenchOptions) -> int:
    """Run the benchmark; return 0, or 1 for wrong results or a slow choice: the result of rank 0, on all ranks."""
    from hpctrain.bench.collectives import grade_all, measure_all, tables_of
    from hpctrain.bench.results import Results
    from hpctrain.bench.tuning_grade import summary

    comm = world.group.comm
    results = Results.prepare(asked) if comm.rank == 0 else None

    def on_rank_0(text: str) -> None:
        if results is not None:
            say(text)

    for note in world.notes:
        on_rank_0(f"# {note}")
    failed = False
    if asked.grade:
        grades = grade_all(world, asked, on_rank_0)
        if results is not None:
            on_rank_0(summary(grades))
            failed = not grades or any(grade.is_slower for grade in grades)
    else:
        rows = measure_all(world, asked, on_rank_0)
        if results is not None:
            results.keep(tables_of(rows, comm.library, on_rank_0), on_rank_0)
            failed = any(row.num_wrong for found in rows.values() for row in found)
    return int(comm.gather_objects(failed)[0])


if __name__ == "__main__":
    fast_exit(main())
