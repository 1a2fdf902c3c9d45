"""Which strategy comes first to the same loss?

Two jobs, a GPT on Python's library and a CNN on digits, each trained by torch's DistributedDataParallel over Gloo, with
and without its PowerSGD hook, and by the strategies of hpctrain. There are 8 ranks, two on each of four hosts with
links of 1 Gbit/s or 100 Mbit/s, or all on one node; all of them share the cores of this machine. And there are 4 ranks
on one node of which one has a third of the others' processor.

- **The same for all**: model, initial weights, batches, optimizer, clipping, threads, loop, and the samples that are
  evaluated. Only the learning rate is each contender's own: that of the job times the best of some factors, which were
  tried on seeds that are not used here (--rates, before all else). Exact ones share one. Without such a run all have
  the job's rate.
- **Seconds** are those of training until the model is there on every rank: where ranks have weights of their own, with
  the average of these. Start-up and evaluations are left out. The moment at which the target is reached lies on the
  straight line between two evaluations.
- **Loss at the end and accuracy** are those after the same number of samples for all. A run that has not reached the
  target by then goes on until it has, for at most as many samples again.
- **Ratios** are taken between runs of one seed; behind them, with two seeds or more, is Student's 95% interval of their
  geometric mean. A contender is called faster or slower only where this interval says so.

Parameter servers are one on each node; hogwild needs shared memory, and runs on one node only.

The first seed of all comes before the second of any; some settings have one alone. With --add a benchmark that was
stopped goes on where it was. In the picture a line is the median of a contender's seeds, and thin lines are the seeds.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from math import inf
from pathlib import Path

from benchmarks.harness.arguments import parser, some_of
from benchmarks.harness.hosts import RATES
from benchmarks.harness.measure import in_turns
from benchmarks.harness.namespaces import enter_namespaces
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import (
    KEPT,
    ResultFiles,
    read_environment,
    result_files,
)
from benchmarks.strategies.contenders import ALONE, CONTENDERS
from benchmarks.strategies.launch import ONE_NODE, SLOW_RANK, Workload, train
from benchmarks.strategies.plot import draw
from benchmarks.strategies.report import cells, fill_in, rates_table, sections
from benchmarks.strategies.runs import Entry, Run, best_factors, read_runs

GPT = ["model.layers=2", "model.width=192", "optimizer.lr=0.0015", "schedule.name=constant", "schedule.warmup_steps=10"]
WORKLOADS: Mapping[str, Workload] = {
    "gpt": Workload(
        "jobs/stdlib_gpt.toml", [*GPT, "training.batch_size=16"], steps=56, every=7, held_out=96, target=2.7
    ),
    # Less to compute for the same messages, as if ranks had more cores: alone they are 6 to 8 times as fast as DDP.
    "gpt batch 8": Workload(
        "jobs/stdlib_gpt.toml", [*GPT, "training.batch_size=8"], steps=84, every=7, held_out=96, target=2.7
    ),
    "cnn": Workload(
        "jobs/digits_cnn.toml",
        ["schedule.name=constant", "schedule.warmup_steps=20"],
        steps=160,
        every=16,
        held_out=359,
        target=0.2,
    ),
}
FEW = ("DDP", "DDP PowerSGD", "all_reduce", "local_sgd", "powersgd")
# With these, every value of parallel.strategy and parallel.consistency that works between hosts.
EVERY = (*FEW, "central", "parameter_server", "asynchronous", "bounded", "diloco", "gossip")
ON_NODE = (*EVERY, "hogwild")  # which needs shared memory
OTHERS = "gpt-100mbit-others"  # further settings of these strategies: with one seed, when all else is done
# In the order of their worth, where time is short: workload, place, contenders.
CASES: Mapping[str, tuple[str, str, Sequence[str]]] = {
    "gpt8-100mbit": ("gpt batch 8", "100mbit", (*FEW, "local_sgd streaming", "powersgd bf16", ALONE)),
    "gpt-100mbit": ("gpt", "100mbit", EVERY),
    "gpt-slow": ("gpt", SLOW_RANK, ("DDP", "all_reduce", "asynchronous", "hogwild", "bounded")),
    "cnn-100mbit": ("cnn", "100mbit", EVERY),
    "gpt-1gbit": ("gpt", "1gbit", EVERY),
    "gpt-node": ("gpt", ONE_NODE, ON_NODE),
    "cnn-1gbit": ("cnn", "1gbit", EVERY),
    "cnn-node": ("cnn", ONE_NODE, ON_NODE),
    OTHERS: ("gpt", "100mbit", tuple(name for name in CONTENDERS if name not in ON_NODE)),
}
RATES_SEED = 1000  # the first of those on which learning rates are chosen, and nothing else
SAME_RATE = "all_reduce"  # whose rate all exact ones have: they do the same arithmetic


def main() -> None:
    """Train what has not been trained, and write the page."""
    asked = _arguments()
    if any(CASES[case][1] in RATES for case in asked.cases):
        enter_namespaces()
    until = time.time() + 60 * asked.minutes
    with result_files("strategies", asked, "rates" if asked.rates else "") as files:
        files.begin()
        try:
            for wanted in _plan_of_rates(asked) if asked.rates else _plan(asked):
                workload = WORKLOADS[wanted[0].workload]
                # A learning rate that misses the target has lost, and needs no further steps.
                train(replace(workload, target=inf) if asked.rates else workload, wanted, files.data, until)
        finally:
            _publish(files, asked)
        if num_failed := sum(bool(run.failed) for run in read_runs(files.data)):
            raise SystemExit(f"{num_failed} runs have failed: see {files.page}")


def _arguments() -> argparse.Namespace:
    made = parser(__doc__, repeats=3)
    made.add_argument("--cases", type=some_of(CASES), default=",".join(CASES), help="comma-separated, in this order")
    made.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS), help="comma-separated")
    made.add_argument("--minutes", type=float, default=600.0, help="after which no run begins")
    made.add_argument(
        "--rates",
        type=_factors,
        default=[],
        help="compare these factors of the learning rate, from which later runs take the best",
    )
    made.add_argument("--page", type=Path, help="page of the documentation to put the table of the first case into")
    return made.parse_args()


def _factors(text: str) -> list[float]:
    return [float(part) for part in text.split(",")]


def _plan(asked: argparse.Namespace) -> Iterator[list[Run]]:
    """The runs of each launch."""
    best = _rates(asked.results)
    last = [(0, OTHERS)] if OTHERS in asked.cases else []
    for seed, case in (*in_turns([case for case in asked.cases if case != OTHERS], asked.repeats), *last):
        workload, place, names = CASES[case]
        if wanted := [name for name in names if name in asked.contenders]:
            yield [Run(workload, place, name, seed, best.get(_tuned_as(workload, place, name), 1.0)) for name in wanted]


def _plan_of_rates(asked: argparse.Namespace) -> Iterator[list[Run]]:
    """The same to compare learning rates."""
    tuned = dict.fromkeys(
        _tuned_as(workload, place, name)
        for workload, place, names in map(CASES.__getitem__, asked.cases)
        for name in names
        if name in asked.contenders and name != ALONE
    )
    for workload, place in product(WORKLOADS, (ONE_NODE, SLOW_RANK)):
        if wanted := [name for *where, name in tuned if where == [workload, place]]:
            for seed in range(RATES_SEED, RATES_SEED + asked.repeats):
                yield [Run(workload, place, name, seed, rate) for rate in asked.rates for name in wanted]


def _tuned_as(workload: str, place: str, name: str) -> Entry:
    """Where, and for whom, the learning rate of a contender is chosen. This needs no network.

    Ranks that do not wait for each other learn from weights that are the more outdated the more ranks there are, and
    the more these differ: so their rate is chosen once for the equal ranks, and once for those with a slow one.
    """
    if CONTENDERS[name].is_exact:
        return workload, ONE_NODE, SAME_RATE
    return workload, SLOW_RANK if place == SLOW_RANK else ONE_NODE, name


def _rates(results: Path) -> Mapping[Entry, float]:
    """The best factors of the kept comparison of learning rates, and of the one in `results` if there is one."""
    paths = [folder / "strategies" / "result-rates.jsonl" for folder in (KEPT, results)]
    runs = [*{run.key: run for path in paths if path.exists() for run in read_runs(path)}.values()]
    return best_factors(runs, {name: workload.target for name, workload in WORKLOADS.items()})


def _publish(files: ResultFiles, asked: argparse.Namespace) -> None:
    """Write the page and the picture."""
    runs = read_runs(files.data)
    if not runs:
        return
    environment = read_environment(files.data)
    explanation = (__doc__ or "").strip()
    if asked.rates:
        table = rates_table(runs, WORKLOADS)
        print(aligned(table))
        text = page(
            "strategies: learning rates", explanation, {"Samples to the target; loss at the end": table}, environment
        )
    else:
        found = cells(runs, WORKLOADS)
        draw(found, files.plot)
        for cell in found:
            print(f"{cell.workload}, {cell.place}", aligned(cell.table()), *cell.conclusions(), sep="\n", end="\n\n")
        picture = f"![loss against time]({files.plot.name})"
        text = page("strategies", f"{explanation}\n\n{picture}\n\n{sections(found)}", {}, environment)
        if asked.page:
            fill_in(asked.page, found[0].table())
    files.page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
