"""Is a script that was written for torch.distributed or for Horovod faster on hpctrain than what people have?

The same model of 25.2 M weights, data and optimizer (fused SGD with momentum) on one thread a rank, trained by torch's
DistributedDataParallel with gradient_as_bucket_view and by its FSDP2 (`fully_shard`), each over Gloo and over hpctrain;
by Horovod's DistributedOptimizer on hpctrain (horovod), and by the loop that people write in its place, a blocking
MPI_Allreduce for each parameter (mpi_param); by DDP whose ranks exchange nothing (ddp_silent), which shows what a
backend can gain at most; and without any communication (alone). All keep freed memory. The fewer samples a rank has in
each step (batch), the larger is the share of communication. Either on one machine (link: none), or on four hosts made
of network namespaces on this machine, each with a link of that speed.

Horovod itself (horovod_original) runs in an environment of its own, after the others. So its steps are compared with
the same steps in that launch without communication (alone_original), and those of its API on hpctrain with alone.

Milliseconds of one step on the slowest rank. Contenders take turns, and ratios are taken inside a turn; all ranks train
at the same time, alone too. After the last step all who communicate, except Horovod itself, have the same loss to 1e-5:
the run fails otherwise.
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
from benchmarks.harness.launch import PYTHON, finish, start, tuned
from benchmarks.harness.machine import versions
from benchmarks.harness.namespaces import enter_namespaces
from benchmarks.harness.peers import add_option, pythons
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

CONTENDERS = (
    "alone",
    "ddp_gloo",
    "ddp_hpctrain",
    "ddp_silent",
    "fsdp2_gloo",
    "fsdp2_hpctrain",
    "horovod",
    "mpi_param",
    "horovod_original",
)
COMPARISONS = {
    "times Gloo": {"ddp_hpctrain": ["ddp_gloo"], "ddp_silent": ["ddp_gloo"], "fsdp2_hpctrain": ["fsdp2_gloo"]},
    "times mpi_param": {"horovod": ["mpi_param"]},
    "times alone": {"horovod": ["alone"], "horovod_original": ["alone_original"]},
}
LONGEST_SECONDS = 1800.0  # of one world: what takes longer hangs


def main() -> None:
    """Start a world of each size, and publish what its ranks measured."""
    made = parser(__doc__, repeats=7)
    made.add_argument("--ranks", type=positive_numbers, default="2,4", help="world sizes, comma-separated")
    made.add_argument("--batches", type=positive_numbers, default="64", help="samples a rank, comma-separated")
    made.add_argument("--links", type=some_of(("none", *RATES)), default="none", help="comma-separated")
    made.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS), help="comma-separated")
    made.add_argument("--steps", type=int, default=3, help="in a sample, after one that is not counted")
    add_option(made)
    asked = made.parse_args()
    if asked.links != ["none"]:
        enter_namespaces()
    original = pythons(["horovod"] if "horovod_original" in asked.contenders else [], asked.peer)
    of_peer = {"Horovod itself": versions(original["horovod"], "horovod", "torch")} if original else {}
    report = Report("drop_ins", (__doc__ or "").strip(), "ms", COMPARISONS, CONTENDERS[1:-1], environment=of_peer)
    publish(measure(asked, original.get("horovod")), report, asked)


def measure(asked: argparse.Namespace, original: Path | None) -> Iterator[Sample]:
    """All samples. On hosts a world has a multiple of four ranks. `original` is the Python that has Horovod."""
    for link, ranks, batch in product(asked.links, asked.ranks, asked.batches):
        with tempfile.TemporaryDirectory() as folder:
            out = Path(folder) / "samples.jsonl"
            options = ["--repeats", str(asked.repeats), "--steps", str(asked.steps)]
            options += ["--batch", str(batch), "--out", str(out)]
            names = ",".join(name for name in asked.contenders if name != "horovod_original")
            if names:
                launch(link, ranks, ["rank.py", *options, "--contenders", names])
            if original and link == "none":
                launch(link, ranks, ["horovod_rank.py", *options], original)
            for sample in read_samples(out):
                yield replace(sample, case={"link": link, **sample.case})


def launch(link: str, ranks: int, command: list[str], python: Path = PYTHON) -> None:
    """Run all ranks of one world to their end. `command` begins with a script in this folder."""
    command = [str(Path(__file__).with_name(command[0])), *command[1:]]
    if link == "none":
        threads = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        finish(start(command, ranks, tuned(ranks) | threads, python=python), LONGEST_SECONDS)
    else:
        with hosts(link) as made:
            per_host = ranks // len(made.addresses)
            made.launch([*command, "--address", made.first_address], per_host, LONGEST_SECONDS)


if __name__ == "__main__":
    main()
