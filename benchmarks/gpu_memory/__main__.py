"""Does `hpctrain plan` foretell the peak memory of tuning Llama 3 8B on texts of 8,192 tokens, on 4 GPUs?

No GPU has measured this. The plan is that of the real config. The job runs on emulated GPUs, with a model whose widths,
vocabulary and texts are 32 times shorter, and with buckets and chunks of logits to match. So its tensors are 1,024
times smaller, and "measured" is 1,024 times the most that any rank has allocated in 4 steps. "whole run" includes the
start, an evaluation, a checkpoint and the final hash. CUDA's context, NCCL's buffers and fragmentation are left out.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.arguments import parser, some_of
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import read_environment, result_files
from benchmarks.harness.samples import Sample, append_samples, read_samples

ROOT = Path(__file__).parents[2]
LONGEST_SECONDS = 900.0
MIXED = "training.precision=bf16_mixed"
FRUGAL = f"{MIXED} parallel.shard=parameters training.checkpoint_activations=true"
CASES = {
    "all_weights": (32, FRUGAL),
    "replicas": (6, f"{MIXED} training.batch_per_rank=2 training.accumulate=2"),
    "optimizer": (6, f"{MIXED} parallel.shard=optimizer training.checkpoint_activations=true"),
    "gradients": (6, "parallel.shard=gradients training.levers=[]"),
    "lora": (6, f"{MIXED} model.lora.r=64"),
    "sharded_lora": (6, f"{FRUGAL} model.lora.r=64"),
    "tensor": (6, f"{FRUGAL} parallel.tensor=2"),
    "domain": (6, f"{FRUGAL} parallel.domain=2"),
}
"""The number of layers and the settings of each case."""


def main() -> None:
    """Measure the cases, and publish them beside their plans."""
    made = parser(__doc__, repeats=1, in_parts=False)
    made.add_argument("--cases", type=some_of(CASES), default=",".join(CASES), help="comma-separated")
    asked = made.parse_args()
    with result_files("gpu_memory", asked) as files:
        files.begin()
        samples = measure(asked.cases, 4)
        append_samples(files.data, samples)
        table = [["layers", "settings", "plan GB", "measured", "whole run", "plan / whole run"]]
        for name in asked.cases:
            values = [sample.value / 1e9 for sample in samples if sample.case["case"] == name]
            table.append(
                [*map(str, CASES[name]), *(f"{value:.1f}" for value in values), f"{values[0] / values[2]:.2f}"]
            )
        print(aligned(table))
        text = page("gpu_memory", (__doc__ or "").strip(), {"Peak of a GPU": table}, read_environment(files.data))
        files.page.write_text(text, encoding="utf-8")


def measure(cases: Sequence[str], ranks: int) -> list[Sample]:
    """For each case, the bytes of the plan, of the steps, and of the whole run."""
    paths = [ROOT, ROOT / "tests", ROOT / "tests/without_gpu/cuda_emulator/autoload"]
    environment = tuned(ranks) | {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(map(str, paths))}
    with tempfile.TemporaryDirectory() as folder:
        finish(start([str(Path(__file__).with_name("rank.py")), folder, *cases], ranks, environment), LONGEST_SECONDS)
        return [*read_samples(Path(folder) / "samples.jsonl")]


if __name__ == "__main__":
    main()
