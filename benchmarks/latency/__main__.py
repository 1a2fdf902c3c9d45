"""How long do an all-reduce and a step take on links with latency?

Four hosts made of network namespaces on this machine, with one rank each, and links of 100 Mbit/s. TCP starts with open
windows. "round trip" is measured by ping in each repeat. "round trips" is a time over that one, so it also contains the
computation and the time of the bytes, unless `--round-trip` is long.

An all-reduce is of float32, under Open MPI with hpctrain's settings, under Gloo, and by hpctrain's `auto` and
ring. The jobs train the CNN of `make train`, without shuffling and dropout: as replicas, and as a pipeline of 4 stages
with 4 micro-batches. `hpctrain_no_mpi` connects through Gloo. "validation and save" is what the end of the second epoch
adds to a step; only hpctrain syncs and checksums its saves. The benchmark fails unless all losses agree to 1e-4.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.arguments import parser, some_of
from benchmarks.harness.delay import require_programs
from benchmarks.harness.hosts import Hosts, hosts
from benchmarks.harness.launch import PYTHON
from benchmarks.harness.namespaces import enter_namespaces
from benchmarks.harness.peers import add_option, pythons
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples
from benchmarks.harness.sizes import float32_sizes
from benchmarks.trainers.jobs import JOBS
from benchmarks.trainers.launches import check_losses, run_job

RATE = "100mbit"
LONGEST_SECONDS = 600.0
ROUND_TRIP = "round trip"
REDUCERS = {"mpi_in_place": "Open MPI", "gloo": "Gloo", "auto": "hpctrain", "ring": "hpctrain ring"}
_REPLICAS = replace(JOBS["digits-2"].without_draws(), ranks=4, epochs=3, steps=4)
JOBS_AND_CONTENDERS = {
    "replicas": (_REPLICAS, ("hpctrain", "hpctrain_no_mpi", "ddp", "horovod")),
    "pipeline": (replace(_REPLICAS, cut=(4, 7, 10), micro_batches=4), ("hpctrain", "pipelining")),
}
PARTS = ("all-reduce", *JOBS_AND_CONTENDERS)
OURS = ("hpctrain", "hpctrain ring", "hpctrain_no_mpi")
PEERS = ("Open MPI", "Gloo", "ddp", "horovod", "pipelining")
COMPARISONS = {
    "round trips": {name: [ROUND_TRIP] for name in (*OURS, *PEERS)},
    "times best peer": dict.fromkeys(OURS, PEERS),
}
UNITS = {"all-reduce": "ms", "step": "ms", "validation and save": "ms", "before the first step": "s"}


def main() -> None:
    made = parser(__doc__, repeats=5)
    made.add_argument("--round-trip", type=float, default=50.0, help="in milliseconds")
    made.add_argument("--parts", type=some_of(PARTS), default=",".join(PARTS), help="comma-separated")
    made.add_argument("--sizes", type=float32_sizes, default="4KiB,256KiB", help="of the all-reduce, comma-separated")
    add_option(made)
    asked = made.parse_args()
    require_programs()
    enter_namespaces()
    report = Report("latency", (__doc__ or "").strip(), UNITS, COMPARISONS, (*OURS, *PEERS))
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    python_of = dict.fromkeys(("hpctrain", "hpctrain_no_mpi", "ddp", "pipelining"), PYTHON)
    python_of |= pythons({"horovod"}, asked.peer)
    with hosts(RATE, round_trip_ms=asked.round_trip) as made:
        for repeat in range(asked.repeats):
            for part in asked.parts:
                round_trip = made.round_trip()
                print(f"measuring {part} at a round trip of {1e3 * round_trip:.1f} ms", flush=True)
                samples = [*(all_reduces(made, asked.sizes) if part == "all-reduce" else jobs(made, part, python_of))]
                cases = {tuple(sample.case.items()) for sample in samples}
                samples += [Sample(dict(case), ROUND_TRIP, 0, round_trip) for case in cases]
                yield from (replace(sample, repeat=repeat) for sample in samples)


def all_reduces(made: Hosts, sizes: list[int]) -> Iterator[Sample]:
    """A sample of each size and contender."""
    script = Path(__file__).parents[1] / "all_reduce" / "rank.py"
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "samples.jsonl"
        what = ["--contenders", ",".join(REDUCERS), "--sizes", ",".join(map(str, sizes))]
        made.launch([str(script), *what, "--address", made.first_address, "--out", str(out)], 1, LONGEST_SECONDS)
        for sample in read_samples(out):
            case = {"of": sample.case["size"], "measured": "all-reduce"}
            yield Sample(case, REDUCERS[sample.contender], 0, sample.value)


def jobs(made: Hosts, part: str, python_of: Mapping[str, Path]) -> Iterator[Sample]:
    """A sample of each figure and contender."""
    job, contenders = JOBS_AND_CONTENDERS[part]
    outcomes = {name: run_job(job, name, python_of[name], made) for name in contenders if name in python_of}
    check_losses(outcomes)
    for contender, outcome in outcomes.items():
        figures = outcome.figures | {"validation and save": outcome.epoch_end}
        for measured in UNITS.keys() & figures.keys():
            yield Sample({"of": part, "measured": measured}, contender, 0, figures[measured])


if __name__ == "__main__":
    main()
