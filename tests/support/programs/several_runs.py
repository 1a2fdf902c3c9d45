"""Ranks that wait for runs, and train one after the other: the same as a launch for each, but for the starts.

    mpirun -n 4 python tests/support/programs/several_runs.py FOLDER

FOLDER/0.json, FOLDER/1.json and so on hold a number of ranks and the settings of runs, as the command line has them. So
many ranks, the first ones, train them; then there is FOLDER/0.done. The first failure ends all.
"""

from __future__ import annotations

import json
import sys
import time
from dataclasses import replace
from itertools import count
from pathlib import Path

from hpctrain.launch.world import join


def main() -> None:
    sys.path.append(str(Path(__file__).parents[2] / "releases"))  # for own_code.py
    world = join()
    from hpctrain.run.start.load import load_continued
    from hpctrain.train.run import run_job, run_of

    rank, size = world.group.rank, world.group.size
    # all ranks begin together, also where the first run has few
    world.watchdog.watch_peers(world.group.node_comm, print)
    world.watchdog.watch_stalls(world.comm, 300, print)
    worlds = {size: world}
    for fewer in range(1, size):
        part = world.group.split(color=rank < fewer)
        worlds[fewer] = replace(world, group=part, comm=part.comm)
    folder = Path(sys.argv[1])
    for number in count():
        while not (folder / f"{number}.json").exists():
            time.sleep(0.02)
        num_ranks, runs = json.loads((folder / f"{number}.json").read_text())
        if rank >= num_ranks:
            continue
        its = worlds[num_ranks]
        for settings in runs:
            if rank == 0:
                print(" ".join(settings), file=sys.stderr, flush=True)
            job_file = Path(settings.pop(0)) if settings[0].endswith(".toml") else None
            loaded = load_continued(job_file, [*settings, "run.curves=false"], num_ranks, by_mpi=True)
            its.comm.barrier()  # all have read the record before it is written again
            run_job(run_of(loaded.job, its), loaded)
            its.comm.barrier()  # before anybody continues it
        if rank == 0:
            (folder / f"{number}.done").touch()


if __name__ == "__main__":
    main()
