"""How good is the choice of `parallel.strategy=auto`, and how far off is its forecast?

Each job runs with `auto`, and with strategies and meshes that it may choose from, named; on this machine, and on up to
four hosts made of network namespaces (root) with links of 1 Gbit/s or 100 Mbit/s. All of them take turns in the same
processes, and those that are clearly slower drop out early. A step is the median of a run on its slowest rank. "off" is
how much longer a step takes with what `auto` took, named or chosen, than with the best that was measured: the median of
their ratios in the same turns. `auto` chooses three times, and the table shows the worst choice. The forecast, with its
interval, is that of the cost model for what `auto` took, and does not use the trial; "auto's step" is what its runs
then measured.

With `--calibrate` only `auto` runs, with other jobs than those that grade it. `python -m benchmarks.choice.calibration`
computes the intervals from that result.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import combinations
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
from hpctrain.base.formatting import interval, seconds

TEXT = "data.source=stdlib data.test_fraction=0.002"
# The model, the global batch, and the steps of a run.
CALIBRATION_JOBS = {
    "cnn": ("", 64, 40),
    "mlp": ("model.kind=mlp model.hidden=[1024,1024,1024]", 256, 8),
    "gpt": (f"{TEXT} model.kind=transformer", 32, 5),
}
GRADING_JOBS = {
    "wide-cnn": ("model.channels=[32,64] model.hidden=[256]", 128, 20),
    "deep-mlp": ("model.kind=mlp model.hidden=[512,512,512,512,512,512]", 384, 8),
    "wide-gpt": (f"{TEXT} model.kind=transformer model.layers=2 model.width=192", 16, 6),
    "lstm": (f"{TEXT} model.kind=lstm model.hidden=[128,128] data.context=32", 32, 8),
}
JOBS = CALIBRATION_JOBS | GRADING_JOBS
RANKS = {"memory": [2, 4, 8], "1gbit": [2, 4], "100mbit": [2]}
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
GOOD = 0.2  # a choice that is off by no more
Run = Mapping[str, Any]


def main() -> None:
    """Run everything; what was measured is written as it comes."""
    asked = _arguments()
    if asked.links != ["memory"]:
        enter_namespaces()
    with result_files("choice", asked, "calibration" if asked.calibrate else "") as files:
        files.begin()
        worlds = [(link, ranks) for link in asked.links for ranks in asked.ranks or RANKS[link]]
        for link, ranks in worlds:
            if link != "memory" and ranks == 1:
                continue
            _launch(asked, link, ranks, files.data)
            runs = read_measurements(files.data)
            table = [row[:-3] if asked.calibrate else row for row in _table(runs)]
            verdict = "The intervals are those from before this calibration." if asked.calibrate else _verdict(runs)
            explanation = f"{(__doc__ or '').strip()}\n\n{verdict}"
            files.page.write_text(page("choice", explanation, {"Choices": table}, read_environment(files.data)))
            print(f"{aligned(table)}\n\n{verdict}\n", flush=True)


def _arguments() -> argparse.Namespace:
    made = parser(__doc__, repeats=5)
    made.add_argument("--links", type=some_of(("memory", *RATES)), default=f"memory,{','.join(RATES)}")
    made.add_argument("--ranks", type=positive_numbers, help=f"comma-separated; otherwise {RANKS}")
    made.add_argument("--jobs", type=some_of(JOBS), help="comma-separated; otherwise all for this purpose")
    made.add_argument("--calibrate", action="store_true", help="measure the errors from which intervals are computed")
    made.add_argument("--engine", choices=("torch", "numpy"), default="torch", help="that computes")
    asked = made.parse_args()
    own = CALIBRATION_JOBS if asked.calibrate else GRADING_JOBS
    asked.jobs = asked.jobs or [*own]
    if not own.keys() >= {*asked.jobs}:
        made.error(f"no job both calibrates and grades: use some of {', '.join(own)}")
    return asked


def _settings(model: str, batch_size: int, steps: int) -> list[str]:
    return [*model.split(), f"training.batch_size={batch_size}", f"training.max_steps={steps}"]


def _launch(asked: argparse.Namespace, link: str, ranks: int, out: Path) -> None:
    """Append all runs of all jobs on these ranks to a file."""
    common = [*COMMON, f"model.engine={asked.engine}"]
    arguments = {
        "--jobs": {job: [*common, *_settings(*JOBS[job])] for job in asked.jobs},
        "--ways": [name for name, needed in WAYS.items() if ranks % needed == 0 and not asked.calibrate],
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


def _off(runs: Sequence[Run], taken: str) -> tuple[float, str, float]:
    """How much longer a choice takes than the best; what that is, and the seconds of its step.

    The speed of a machine drifts, and ways do not all run in the same turns: so only steps of one turn are compared.
    """
    seconds: defaultdict[str, defaultdict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
    for its in runs:
        seconds[its["taken"]][its["turn"]].append(its["seconds"])
    steps = {way: {turn: median(found) for turn, found in turns.items()} for way, turns in seconds.items()}

    def ratio(other: str) -> float:
        turns = steps[taken].keys() & steps[other].keys()  # none: the other had dropped out, as clearly slower
        return median(steps[taken][turn] / steps[other][turn] for turn in turns) if turns else 0.0

    ratios = {way: ratio(way) for way in steps}
    best = max(ratios, key=ratios.__getitem__)
    return ratios[best] - 1, best, median(steps[best].values())


def _table(runs: Sequence[Run]) -> Sequence[Sequence[str]]:
    rows = [["job", "engine", "ranks", "link", "auto took", "forecast", "auto's step", "the best", "its step", "off"]]
    for case, found in _cases(runs).items():
        off, best, best_seconds = max(_off(found, run["taken"]) for run in _of_auto(found))
        took = ", ".join(
            f"{way} ({number})" for way, number in Counter(its["taken"] for its in _of_auto(found)).most_common()
        )
        foretold = [(its["forecast"]["step_seconds"], *its["forecast"]["interval_seconds"]) for its in _of_auto(found)]
        forecast = interval(*(median(each) for each in zip(*foretold, strict=True)), seconds)
        own = seconds(median(its["seconds"] for its in _of_auto(found)))
        rows.append([*case, took, forecast, own, best, seconds(best_seconds), f"{off:.0%}"])
    return rows


def _verdict(runs: Sequence[Run]) -> str:
    cases, of_auto = _cases(runs).values(), _of_auto(runs)
    offs = [_off(found, run["taken"])[0] for found in cases for run in _of_auto(found)]
    untimed = [_off(found, run["forecast_took"])[0] for found in cases for run in _of_auto(found)]
    ends = [(run["seconds"], *run["forecast"]["interval_seconds"]) for run in of_auto]
    covered = sum(low <= measured <= high for measured, low, high in ends)
    width = median(high / low for _, low, high in ends)
    repeats = [
        max(one["seconds"], other["seconds"]) / min(one["seconds"], other["seconds"])
        for found in cases
        for one, other in combinations(found, 2)
        if one["taken"] == other["taken"]
    ]
    lines = [
        f"On jobs that the calibration has not seen, the steps of {covered} of {len(ends)} runs "
        f"({covered / len(ends):.0%}) are inside the interval of their forecast.",
        f"The upper end of the median interval is {width:.2f} times its lower end.",
        f"With {sum(off <= GOOD for off in offs)} of {len(offs)} choices a step takes at most {1 + GOOD} times as long "
        f"as with the best strategy, and with the worst choice {1 + max(offs):.2f} times.",
        f"Without the trials, which {sum(bool(run['trial']) for run in of_auto)} runs made, these figures would be "
        f"{sum(off <= GOOD for off in untimed)} choices and {1 + max(untimed):.2f} times.",
        f"The steps of two runs with the same job and strategy differ by more than {1 + GOOD} times in "
        f"{sum(ratio > 1 + GOOD for ratio in repeats)} of {len(repeats)} pairs.",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    main()
