"""How long does a training step take where ranks share out the layers of a model, and what does each rank hold?

The GPT of 10.9 M weights with 8 texts of 128 tokens, and a perceptron of 25 M with 128 samples, trained by SGD with
momentum: one process with one thread (serial), one with as many threads as there are ranks (threads), ranks of one
thread each that share out the layers by torch's DTensor over Gloo (dtensor) and by hpctrain's parallel.tensor
(hpctrain) and distribute() in an ordinary loop (own_loop), cut alike. On one node, and on as many hosts, made of
network namespaces, with links of 1 Gbit/s or 100 Mbit/s.

Milliseconds of one step on the slowest rank, after one that is not counted. Contenders take turns in the same
processes, and ratios are taken inside a turn. All have the same loss in the end to 1e-5: the run fails otherwise. With
--memory: what training added to a rank between two steps (Pss, mean over ranks), beside 12 bytes for each weight that
it has.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers, some_of
from benchmarks.harness.hosts import RATES, hosts
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.namespaces import enter_namespaces
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

MODELS = ("gpt", "mlp")
COMPETING = ("threads", "dtensor", "hpctrain", "own_loop")
CONTENDERS = ("serial", *COMPETING)
COMPARISONS = {
    f"times {base}": {name: [base] for name in COMPETING if name != base} for base in ("serial", "threads", "dtensor")
}
LONGEST_SECONDS = 600.0  # of one launch: what takes longer hangs
# Memory that is freed goes back to the system at once: what is measured is what is held.
GIVE_BACK = {"MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_TRIM_THRESHOLD_": "0"}


def main() -> None:
    """Measure each model on each number of ranks and each kind of link, and publish."""
    made = parser(__doc__, repeats=9)
    made.add_argument("--links", type=some_of(("memory", *RATES)), default="memory")
    made.add_argument("--ranks", type=positive_numbers, default="2,4", help="comma-separated")
    made.add_argument("--models", type=some_of(MODELS), default=",".join(MODELS), help="comma-separated")
    made.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS), help="comma-separated")
    made.add_argument("--memory", action="store_true", help="MiB that a rank holds, instead of its time")
    asked = made.parse_args()
    if asked.links != ["memory"]:
        enter_namespaces()
    variant, unit = ("memory", "MiB") if asked.memory else ("", "ms")
    report = Report("tensor", (__doc__ or "").strip(), unit, COMPARISONS, COMPETING, variant=variant)
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    for link, ranks, model in product(asked.links, asked.ranks, asked.models):
        print(f"measuring {model} on {ranks} ranks, which talk through {link}", flush=True)
        if asked.memory:
            for name in asked.contenders:
                if name not in ("serial", "threads"):
                    yield from _launch(link, ranks, model, name, 1, True)
        else:
            yield from _launch(link, ranks, model, ",".join(asked.contenders), asked.repeats, False)


def _launch(link: str, ranks: int, model: str, contenders: str, repeats: int, memory: bool) -> Iterator[Sample]:
    """The samples of one run."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "samples"
        command = [str(Path(__file__).with_name("rank.py")), "--model", model, "--contenders", contenders]
        command += ["--repeats", str(repeats), "--out", str(out), *(["--memory"] if memory else [])]
        if link == "memory":
            settings = tuned(ranks) | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
            settings |= GIVE_BACK if memory else {}
            finish(start(command, ranks, settings, options=["--bind-to", "none"]), LONGEST_SECONDS)
        else:
            with hosts(link, ranks) as made:
                made.launch([*command, "--address", made.first_address], 1, LONGEST_SECONDS)
        yield from (replace(its, case={"link": link, **its.case}) for its in read_samples(out))


if __name__ == "__main__":
    main()
