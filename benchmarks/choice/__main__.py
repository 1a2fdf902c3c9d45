"""How good is the choice of `parallel.strategy=auto`, and how far off is its forecast?

Each job runs with `auto`, and with strategies and meshes that it may choose from, named; on this machine, and on up to
four hosts made of network namespaces (root) with links of 1 Gbit/s or 100 Mbit/s. All of them take turns in the same
processes, and those that are clearly slower drop out early. A step is the median of a run on its slowest rank. "off" is
how much longer a step takes with what `auto` took, named or chosen, than with the best that was measured: the median of
their ratios in the same turns. `auto` chooses three times, and the median counts. The forecast, with its interval, is
that of `auto` for what it took; "auto's step" is what its runs then measured.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import product
from math import gcd
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness.arguments import parser, positive_numbers, some_of
from benchmarks.harness.hosts import RATES, hosts
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.namespaces import enter_namespaces
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import (
    read_environment,
    read_measurements,
    result_files,
)
from hpctrain.formatting import interval, seconds

JOBS: Mapping[str, Sequence[str]] = {
    "cnn": [],
    "mlp": ["model.kind=mlp", "model.hidden=[1024,1024,1024]", "training.batch_size=256"],
    "gpt": ["data.source=stdlib", "data.test_fraction=0.002", "model.kind=transformer", "training.batch_size=32"],
}
STEPS = {"cnn": 40, "mlp": 8, "gpt": 5}  # of a run
COMMON = [
    "run.threads=1",
    "optimizer.name=momentum",
    "optimizer.lr=0.01",
    "run.curves=false",
    "run.progress=none",
    "checkpoint.automatic=false",
]
COMMON += ["training.evaluate_every=0"]
# The settings of section `parallel`, and the number of ranks that they need.
WAYS: Mapping[str, int] = {
    "all_reduce": 1,
    "shard=optimizer": 2,
    "shard=gradients": 2,
    "pipeline=2": 2,
    "pipeline=2 schedule=zero_bubble": 2,
    "pipeline=4": 4,
    "tensor=2": 2,
    "tensor=4": 4,
}
MOST_HOSTS = 4
LONGEST_SECONDS = 1800.0  # of all jobs on the same ranks
GOOD = 0.1  # a choice that is off by no more
Run = Mapping[str, Any]


def main() -> None:
    """Run everything; what was measured is written as it comes."""
    asked = _arguments()
    if asked.links != ["memory"]:
        enter_namespaces()
    with result_files("choice", asked) as files:
        files.begin()
        for link, ranks in product(asked.links, asked.ranks):
            if link != "memory" and ranks == 1:
                continue
            _launch(asked, link, ranks, files.data)
            runs = read_measurements(files.data)
            table, verdict = _table(runs), _verdict(runs)
            explanation = f"{(__doc__ or '').strip()}\n\n{verdict}"
            files.page.write_text(page("choice", explanation, {"Choices": table}, read_environment(files.data)))
            print(f"{aligned(table)}\n\n{verdict}\n", flush=True)


def _arguments() -> argparse.Namespace:
    made = parser(__doc__, repeats=9)
    made.add_argument("--links", type=some_of(("memory", *RATES)), default=f"memory,{','.join(RATES)}")
    made.add_argument("--ranks", type=positive_numbers, default="1,2,4,8", help="comma-separated")
    made.add_argument("--jobs", type=some_of(JOBS), default=",".join(JOBS), help="comma-separated")
    made.add_argument("--engine", choices=("torch", "numpy"), default="torch", help="that computes")
    return made.parse_args()


def _launch(asked: argparse.Namespace, link: str, ranks: int, out: Path) -> None:
    """Append all runs of all jobs on these ranks to a file."""
    common = [*COMMON, f"model.engine={asked.engine}"]
    arguments = {
        "--jobs": {job: [*common, *JOBS[job], f"training.max_steps={STEPS[job]}"] for job in asked.jobs},
        "--ways": [name for name, needed in WAYS.items() if ranks % needed == 0],
        "--case": {"engine": asked.engine, "ranks": ranks, "link": link},
        "--repeats": asked.repeats,
    }
    with tempfile.TemporaryDirectory() as folder:
        command = [str(Path(__file__).with_name("rank.py")), "--folder", folder, "--out", str(out.resolve())]
        command += [word for name, value in arguments.items() for word in (name, json.dumps(value))]
        if link == "memory":
            finish(start(command, ranks, tuned(ranks)), LONGEST_SECONDS)
            return
        number = gcd(ranks, MOST_HOSTS) if ranks > MOST_HOSTS else ranks
        with hosts(link, number) as cluster:
            cluster.launch(command, ranks // number, LONGEST_SECONDS)


def _cases(runs: Sequence[Run]) -> Mapping[tuple[str, ...], Sequence[Run]]:
    found = defaultdict(list)
    for run in runs:
        found[tuple(str(run[key]) for key in ("job", "engine", "ranks", "link"))].append(run)
    return found


def _of_auto(runs: Sequence[Run]) -> list[Run]:
    return [its for its in runs if its["asked"] == "auto"]


def _off(runs: Sequence[Run]) -> tuple[float, str, float]:
    """How much longer the choice takes than the best; what that is, and the seconds of its step.

    The speed of a machine drifts, and ways do not all run in the same turns: so only steps of one turn are compared.
    """
    seconds: defaultdict[str, defaultdict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
    for its in runs:
        seconds[its["taken"]][its["turn"]].append(its["seconds"])
    steps = {way: {turn: median(found) for turn, found in turns.items()} for way, turns in seconds.items()}

    def ratio(taken: str, other: str) -> float:
        turns = steps[taken].keys() & steps[other].keys()  # none: the other had dropped out, as clearly slower
        return median(steps[taken][turn] / steps[other][turn] for turn in turns) if turns else 0.0

    ratios = {way: median(ratio(its["taken"], way) for its in _of_auto(runs)) for way in steps}
    best = max(ratios, key=ratios.__getitem__)
    return ratios[best] - 1, best, median(steps[best].values())


def _table(runs: Sequence[Run]) -> Sequence[Sequence[str]]:
    rows = [["job", "engine", "ranks", "link", "auto took", "forecast", "auto's step", "the best", "its step", "off"]]
    for case, found in _cases(runs).items():
        off, best, best_seconds = _off(found)
        took = ", ".join(
            f"{way} ({number})" for way, number in Counter(its["taken"] for its in _of_auto(found)).most_common()
        )
        foretold = [(its["forecast"]["step_seconds"], *its["forecast"]["interval_seconds"]) for its in _of_auto(found)]
        forecast = interval(*(median(each) for each in zip(*foretold, strict=True)), seconds)
        own = seconds(median(its["seconds"] for its in _of_auto(found)))
        rows.append([*case, took, forecast, own, best, seconds(best_seconds), f"{off:.0%}"])
    return rows


def _verdict(runs: Sequence[Run]) -> str:
    cases = _cases(runs).values()
    good = sum(_off(found)[0] <= GOOD for found in cases)
    of_auto = [its for found in cases for its in _of_auto(found)]
    ends = [(its["seconds"], *its["forecast"]["interval_seconds"]) for its in of_auto]
    covered = sum(low <= measured <= high for measured, low, high in ends)
    return (
        f"Within {GOOD:.0%} of the best: {good} of {len(cases)} choices.\n"
        f"With a step in the interval of its forecast: {covered} of {len(ends)} runs."
    )


if __name__ == "__main__":
    main()
