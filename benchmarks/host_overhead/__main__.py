"""How long does the host work on a step, beside DDP, FSDP2, DTensor and torch's pipelining?

A GPU's kernels are fast, so this work bounds its steps. The model is Llama 3 8B, 128 times as narrow and with 8 tokens
a sample, so that arithmetic costs little. Buckets shrink with it. All have 2 ranks and fused AdamW, and pipelines 4
micro-batches. hpctrain runs its code for GPUs, by `device_path="gloo"`. During the steps, collectives return at once
without moving data, so losses are not compared; only DDP and the messages of pipelines use Gloo. The cost of CUDA's
launches, streams and events is not measured.

Milliseconds of processor time of the training thread, on the slower rank, without the time in which it polls for the
other rank at a barrier or in MPI. A sample is the median of 7 steps of a new model. Contenders take turns.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

PEERS = {
    "replicas": "ddp",
    "shards": "fully_shard",
    "shards_bf16": "fully_shard",
    "tensor": "dtensor",
    "pipeline": "torch_1f1b",
}


def main() -> None:
    """Measure and publish."""
    options = parser(__doc__, repeats=7)
    options.add_argument("--meshes", type=some_of(PEERS), default=",".join(PEERS), help="what is compared")
    options.add_argument("--layers", type=positive, default=32, help="the depth of the model")
    asked = options.parse_args()
    comparisons = {"times torch": {"hpctrain": [*dict.fromkeys(PEERS.values())]}}
    samples = (sample for mesh in asked.meshes for sample in measure(mesh, asked.layers, asked.repeats))
    publish(samples, Report("host_overhead", (__doc__ or "").strip(), "ms", comparisons), asked)


def measure(mesh: str, layers: int, repeats: int) -> Iterator[Sample]:
    """The samples of one launch."""
    with tempfile.TemporaryDirectory() as folder:
        command = ["-m", "benchmarks.host_overhead.rank", mesh, PEERS[mesh], str(layers), str(repeats), folder]
        finish(start(command, 2, tuned(2) | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}), 1800)
        yield from read_samples(Path(folder, "samples.jsonl"))


if __name__ == "__main__":
    main()
