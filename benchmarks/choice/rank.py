"""One rank of `choice`, which starts it through mpirun: trains each job in every way, in turns, for some steps."""

from __future__ import annotations

import argparse
import json
import shutil
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.errors import ModelError, SettingsError
from hpctrain.launch.world import World, join

AUTO = "auto"
TURNS_OF_AUTO = 3


def main() -> None:
    """Train, and append a line for each run to the file, on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=json.loads, required=True, help="settings by name")
    parser.add_argument("--ways", type=json.loads, required=True, help="names of strategies and meshes")
    parser.add_argument("--case", type=json.loads, required=True, help="what all lines have in common")
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--folder", type=Path, required=True, help="for run directories")
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    world = join(threads=1)
    keep_freed_memory()
    for job, settings in asked.jobs.items():
        for run in _in_turns(world, settings, asked.ways, asked.repeats, asked.folder / job):
            if world.group.rank == 0:
                with asked.out.open("a") as out:
                    out.write(json.dumps({"job": job, **asked.case, **run}) + "\n")


def _in_turns(
    world: World, job: Sequence[str], ways: Sequence[str], repeats: int, run_dir: Path
) -> Iterator[dict[str, Any]]:
    """The runs of one job. All ranks.

    Close ways need many runs to be told apart, and slow ones take most of the time. So after n turns a way only goes on
    if its median is at most 1 + 1 / n times the shortest, or if `auto` has taken it.
    """
    seconds: defaultdict[str, list[float]] = defaultdict(list)
    taken: set[str] = set()
    for turn in range(1, repeats + 1):
        pending = [*ways, AUTO] if turn <= TURNS_OF_AUTO else [*ways]
        while pending:
            way = pending.pop(0)
            try:
                run = _train(world, [*job, *_settings(way)], run_dir / f"{turn} {way}")
            except (ModelError, SettingsError):  # the model cannot be divided like this
                if way == AUTO or way in taken:
                    raise
                continue
            seconds[run["taken"]].append(run["seconds"])
            if way == AUTO and ways:
                taken |= {run["taken"], run["forecast_took"]}
                pending += {run["forecast_took"]} - {*ways, run["taken"]}
            yield {"turn": turn, "asked": way, **run}
        longest = (1 + 1 / turn) * min(map(median, seconds.values()))
        ways = [way for way, times in seconds.items() if ways and (way in taken or median(times) <= longest)]
        if len(ways) <= 1 and turn >= TURNS_OF_AUTO:
            return


def _settings(way: str) -> list[str]:
    """The inverse of `_name`."""
    settings = [f"parallel.{its}" if "=" in its else f"parallel.strategy={its}" for its in way.split()]
    order = "parallel.order=[tensor,domain,experts,data,pipeline]"  # that of `auto`; it allows tensor between nodes
    return [*settings, order] if "tensor" in way else settings


def _train(world: World, settings: Sequence[str], run_dir: Path) -> dict[str, Any]:
    """What one run has taken and measured. All ranks."""
    from hpctrain.run.start.load import load_continued
    from hpctrain.train.forecast.strategy_candidates import in_words
    from hpctrain.train.run import run_job, run_of

    loaded = load_continued(None, [*settings, f"run.dir={run_dir}"])
    job, found = loaded.job, {}
    trainer = run_job(run_of(job, world), loaded)
    if world.group.rank == 0:
        summary = json.loads((run_dir / "summary.json").read_text())
        found = {"taken": _name(in_words(trainer.parallel)), "seconds": summary["step_seconds"]["median"]}
        found["forecast"] = summary["forecast"]
        if job.parallel.strategy == AUTO:
            trial = {_name(words): seconds for words, seconds in trainer.trial_steps.items()}
            first = next(iter(trial), found["taken"])
            found |= {"crowding": trainer.expected.crowding, "trial": trial, "forecast_took": first}
        shutil.rmtree(run_dir, ignore_errors=True)  # other nodes may still write their flight records
    return world.group.comm.gather_objects(found)[0]


def _name(words: str) -> str:
    """What a run has done, in the words of `choice.WAYS`."""
    strategy, *settings = words.split()
    keys = ("shard=", "pipeline=", "schedule=", "domain=", "tensor=")
    return " ".join(setting for key in keys for setting in settings if setting.startswith(key)) or strategy


if __name__ == "__main__":
    main()
