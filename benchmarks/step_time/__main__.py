"""How long does a training step take, and how much of that is communication?

The same model, data and optimizer on one thread a rank: without any communication (alone), with one blocking
MPI_Allreduce for each parameter (mpi_param) or for all of them together (mpi_flat), with torch's
DistributedDataParallel over Gloo (ddp), also with gradient_as_bucket_view and static_graph (ddp_tuned), and with
ZeroRedundancyOptimizer on top (ddp_zero); with hpctrain as it comes (hpctrain), and told that nobody reads gradients
(hpctrain_unread). The optimizer is SGD with momentum, and Adam for mlp_adam. All fuse it, and keep freed memory.

Milliseconds of one step on the slowest rank. Contenders take turns, and ratios are taken inside a turn; all ranks train
at the same time, alone too. After the last step all who communicate have the same loss to 1e-5: the run fails
otherwise.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers, some_of
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples
from benchmarks.step_time.cases import COMPARISONS, COMPETING, CONTENDERS, LEVER_COMPARISONS, MODELS, WITH_LEVERS

LONGEST_SECONDS = 1800.0  # of one model on one world: what takes longer hangs
LEVERS = """How long does a step take when everybody uses what torch offers on CPUs?

With autocast to bfloat16, fused AdamW and channels_last: every rank on its own, without communication (alone);
DistributedDataParallel over Gloo, also with gradient_as_bucket_view and static_graph (ddp); and `distribute`
(hpctrain_autocast). With plain AdamW: `distribute` as it comes, in float32 (hpctrain); with channels_last and
precision="bf16_mixed" (bf16_mixed); and also with read_gradients=False (bf16_mixed_unread). Nobody compiles.

Milliseconds of one step on the slowest rank, with one thread and the same batch size on each. Contenders take turns,
and ratios are taken inside a turn. All who communicate end with the same loss to 0.4%: the run fails otherwise."""


def main() -> None:
    """Start a world for each size and model, and publish what its ranks measured."""
    asked = _arguments()
    report = Report("step_time", (__doc__ or "").strip(), "ms", COMPARISONS, COMPETING)
    if asked.levers:
        report = Report("step_time", LEVERS, "ms", LEVER_COMPARISONS, WITH_LEVERS, variant="levers")
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    script = str(Path(__file__).with_name("rank.py"))
    threads = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    for ranks in asked.ranks:
        for model in asked.models:
            print(f"measuring {model} on {ranks} ranks", flush=True)
            with tempfile.TemporaryDirectory() as folder:
                out = Path(folder) / "samples.jsonl"
                options = ["--contenders", ",".join(asked.contenders), "--repeats", str(asked.repeats)]
                options += ["--levers"] * asked.levers
                finish(
                    start([script, "--model", model, *options, "--out", str(out)], ranks, tuned(ranks) | threads),
                    LONGEST_SECONDS,
                )
                yield from read_samples(out)


def _arguments() -> argparse.Namespace:
    made = parser(__doc__, repeats=7)
    made.add_argument("--ranks", type=positive_numbers, default="1,2,8", help="world sizes, comma-separated")
    made.add_argument("--models", type=some_of(MODELS), default=",".join(MODELS), help="comma-separated")
    made.add_argument("--levers", action="store_true", help="compare in bfloat16, with fused AdamW and channels_last")
    names = ("alone", *WITH_LEVERS) if "--levers" in sys.argv else CONTENDERS
    made.add_argument("--contenders", type=some_of(names), default=",".join(names), help="comma-separated")
    return made.parse_args()


if __name__ == "__main__":
    main()
