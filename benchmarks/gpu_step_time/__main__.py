"""How long does a training step take on the GPUs of one node, beside DDP and FSDP2 over NCCL?

A GPT with fused Adam, and a GPU for each rank. hpctrain's replicas stand beside DistributedDataParallel with a static
graph, gradients as views of its buckets, and the better of 25 and 100 MiB for these. Sharded parameters stand beside
fully_shard on each block (fsdp2), and sharded gradients beside fully_shard that keeps its weights until backward
(fsdp2_kept). In bfloat16, replicas use autocast, and shards keep weights in 16 bits; all sum gradients in float32.

Milliseconds of one step on the slowest rank; the host waits for its GPU after each sample. Contenders take turns. After
the warm-up each has the loss of its peers, to 1e-5 in float32 and 2e-4 in bfloat16: the run fails otherwise.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, positive, positive_numbers, some_of
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

LONGEST_SECONDS = 1800.0  # of one launch: what takes longer hangs
PRECISIONS = "float32", "bfloat16"
PEERS = {"replicas": ("ddp_25", "ddp_100"), "shard_gradients": ("fsdp2_kept",), "shard_parameters": ("fsdp2",)}
COMPETING = [name for ours, peers in PEERS.items() for name in (*peers, ours)]
COMPARISONS = {"times best peer": PEERS, "times alone": dict.fromkeys(COMPETING, ("alone",))}
SIZES = {"width": 768, "depth": 12, "context": 512, "vocabulary": 8192, "batch": 8, "steps": 10}


def main() -> None:
    """Measure worlds of each size, and publish."""
    asked = _arguments()
    import torch

    num_gpus = torch.cuda.device_count()
    if not num_gpus:
        raise SystemExit(f"torch {torch.__version__} finds no GPU here: `hpctrain doctor --gpu` says more")
    worlds = asked.ranks or [num_gpus]
    if max(worlds) > num_gpus:
        raise SystemExit(f"--ranks {max(worlds)}: NCCL needs a GPU for each rank, and there are {num_gpus}")
    environment = {"GPU": f"{num_gpus} x {torch.cuda.get_device_name(0)}"}
    report = Report("gpu_step_time", (__doc__ or "").strip(), "ms", COMPARISONS, COMPETING, environment=environment)
    publish(measure(worlds, asked), report, asked)


def measure(worlds: list[int], asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    script = str(Path(__file__).with_name("rank.py"))
    options = [f"--{name}={getattr(asked, name)}" for name in (*SIZES, "repeats")]
    for ranks in worlds:
        for precision in asked.precisions:
            print(f"measuring {precision} on {ranks} ranks", flush=True)
            with tempfile.TemporaryDirectory() as folder:
                out = Path(folder) / "samples.jsonl"
                command = [script, *options, f"--precision={precision}", f"--out={out}"]
                # The threads of autograd and NCCL need cores too.
                finish(start(command, ranks, tuned(ranks), options=["--bind-to", "none"]), LONGEST_SECONDS)
                yield from read_samples(out)


def _arguments() -> argparse.Namespace:
    made = parser(__doc__, repeats=7)
    made.add_argument("--ranks", type=positive_numbers, help="world sizes, comma-separated; None: a rank for each GPU")
    made.add_argument("--precisions", type=some_of(PRECISIONS), default=",".join(PRECISIONS), help="comma-separated")
    for name, default in SIZES.items():
        meaning = {"batch": "texts of a rank", "steps": "in a sample"}.get(name, "of the GPT")
        made.add_argument(f"--{name}", type=positive, default=default, help=meaning)
    asked = made.parse_args()
    if asked.width % 64:
        made.error(f"--width: {asked.width}, and must be a multiple of 64, the width of a head")
    return asked


if __name__ == "__main__":
    main()
