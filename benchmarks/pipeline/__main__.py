"""How long does a training step of a model in stages take, beside torch's pipelining and beside data parallel?

The same model, batch of all ranks and optimizer (fused SGD with momentum), on one thread a rank, 2 and 4 ranks, on this
machine and on hosts made of network namespaces with links of 1 Gbit/s or 100 Mbit/s: one rank with all of it (serial),
torch's DistributedDataParallel over Gloo with gradient_as_bucket_view and static_graph (ddp),
torch.distributed.pipelining over Gloo, which neither scales gradients nor keeps outputs (torch_1f1b), and hpctrain with
the same cut and the same 8 micro-batches: 1F1B (hpctrain_1f1b), 1F1B that runs ahead (hpctrain_ahead), and ZB-H1
(hpctrain_zero_bubble). All keep freed memory, and on AMD's processors multiply with OpenBLAS. All pipelines add the
gradients of micro-batches in place.

Ranks share the cores of this machine, so that one that waits leaves its core to others, and nobody's bubble costs much
where there are more ranks than cores. With --cores each has so much of a core to itself (root), as where there is one
for each rank.

Milliseconds of one step on the slowest rank. Contenders take turns in the same processes, and ratios are taken inside a
turn. All have the same loss in the end to 1e-5: the run fails otherwise.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers, some_of
from benchmarks.harness.control_groups import control_groups, limit
from benchmarks.harness.hosts import RATES, hosts
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.namespaces import enter_namespaces
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

MODELS = ("gpt", "mlp")
OURS = ("hpctrain_1f1b", "hpctrain_ahead", "hpctrain_zero_bubble")
COMPETING = ("ddp", "torch_1f1b", *OURS)
CONTENDERS = ("serial", *COMPETING)
COMPARISONS = {
    f"times {base}": {name: [base] for name in COMPETING if name != base} for base in ("serial", "ddp", "torch_1f1b")
}
LONGEST_SECONDS = 1800.0  # of one model on one world: what takes longer hangs


def main() -> None:
    """Measure each model on each number of ranks and each kind of link, and publish."""
    made = parser(__doc__, repeats=9)
    made.add_argument("--links", type=some_of(("memory", *RATES)), default=f"memory,{','.join(RATES)}")
    made.add_argument("--ranks", type=positive_numbers, default="2,4", help="stages, comma-separated")
    made.add_argument("--models", type=some_of(MODELS), default=",".join(MODELS), help="comma-separated")
    made.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS), help="comma-separated")
    made.add_argument("--cores", type=float, help="that each rank has to itself, e.g. 0.5 (default: they share all)")
    asked = made.parse_args()
    if asked.links != ["memory"]:
        enter_namespaces()
    publish(
        measure(asked),
        Report(
            "pipeline", (__doc__ or "").strip(), "ms", COMPARISONS, COMPETING, variant="cores" if asked.cores else ""
        ),
        asked,
    )


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    for link in asked.links:
        for ranks in asked.ranks:
            for model in asked.models:
                print(f"measuring {model} on {ranks} ranks, which talk through {link}", flush=True)
                with ExitStack() as stack:
                    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                    limits: list[str] = []
                    if asked.cores:
                        groups = stack.enter_context(control_groups(ranks))
                        limit(groups, [asked.cores] * ranks)
                        limits = ["--control-groups", str(groups[0]).removesuffix("-0")]
                    _launch(link, ranks, [*_command(model, asked, folder), *limits])
                    where = {"link": link, "cores": f"{asked.cores:g} each" if asked.cores else "shared"}
                    yield from (replace(its, case=where | its.case) for its in read_samples(folder / "samples"))


def _command(model: str, asked: argparse.Namespace, folder: Path) -> list[str]:
    """Of one rank; its samples are added to a file in `folder`."""
    options = ["--model", model, "--contenders", ",".join(asked.contenders), "--repeats", str(asked.repeats)]
    return [str(Path(__file__).with_name("rank.py")), *options, "--out", str(folder / "samples")]


def _launch(link: str, ranks: int, command: list[str]) -> None:
    """Return when all ranks are done."""
    if link == "memory":
        settings = tuned(ranks) | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        finish(start(command, ranks, settings), LONGEST_SECONDS)
    else:
        with hosts(link, ranks) as made:
            made.launch([*command, "--address", made.first_address], 1, LONGEST_SECONDS)


if __name__ == "__main__":
    main()
