"""How much memory does a rank need where state is sharded, and how much should it, by the formulas?

A chain of 24 layers of 1024 x 1024 weights, trained with Adam: P is 25.2 M. Of each `parallel.shard`, in float32 and in
mixed precision, the proportional memory (Pss: what n processes share counts as 1/n in each) that training added to a
process at the end of backward, when there is most of it, mean over ranks; beside it weights + gradients + optimizer
state by the formula. Where ranks do not share memory, also the most that a whole step added (VmHWM).

    on one node  none (replicated)  optimizer           gradients  parameters
    float32      16 P               4P/n + 4P + 8P/n    16 P/n     16 P/n
    mixed        2P + 2P + 12P      2P/n + 2P + 12P/n   18 P/n     16 P/n

Gradients that are sharded are kept in float32: 4P/n, where the paper has 2P/n. Activations, messages and the few
buckets that are under way come on top.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import (
    read_environment,
    result_files,
)
from benchmarks.harness.samples import Sample, append_samples, read_samples

NUM_WEIGHTS = 24 * 1024 * 1024
MIB = 2**20
LONGEST_SECONDS = 300.0  # of one launch: what takes longer hangs

FORMULAS: Mapping[tuple[str, str], Callable[[int], float]] = {
    ("full", "none"): lambda n: 16,
    ("full", "optimizer"): lambda n: 4 / n + 4 + 8 / n,
    ("full", "gradients"): lambda n: 16 / n,
    ("full", "parameters"): lambda n: 16 / n,
    ("bf16_mixed", "none"): lambda n: 16,
    ("bf16_mixed", "optimizer"): lambda n: 2 / n + 2 + 12 / n,
    ("bf16_mixed", "gradients"): lambda n: 18 / n,
    ("bf16_mixed", "parameters"): lambda n: 16 / n,
}
"""(precision, shard) -> bytes for each weight, on one of n ranks."""


def main() -> None:
    """Launch every case on worlds of each size, and publish what was measured beside the formula."""
    made = parser(__doc__, repeats=1, in_parts=False)
    made.add_argument("--ranks", type=positive_numbers, default="1,2,4", help="world sizes, comma-separated")
    asked = made.parse_args()
    with result_files("sharded_memory", asked) as files:
        files.begin()
        table = measure(asked.ranks, files.data)
        print(aligned(table))
        explanation = (__doc__ or "").strip()
        text = page("sharded_memory", explanation, {"Memory of a rank": table}, read_environment(files.data))
        files.page.write_text(text, encoding="utf-8")


def measure(worlds: list[int], raw: Path) -> list[list[str]]:
    """The table of all cases; their samples are added to `raw`."""
    table = [["ranks", "precision", "shard", "formula MiB", "measured", "most in a step"]]
    for ranks in worlds:
        for (precision, shard), formula in FORMULAS.items():
            samples = launch(ranks, precision, shard)
            append_samples(raw, samples)
            measured, peak = (f"{sample.value / MIB:.0f}" for sample in samples)
            shares = shard != "none" and (precision, shard) != ("bf16_mixed", "parameters")
            expected = formula(ranks) * NUM_WEIGHTS / MIB
            table.append([str(ranks), precision, shard, f"{expected:.0f}", measured, "" if shares else peak])
            print(*table[-1], flush=True)
    return table


def launch(ranks: int, precision: str, shard: str) -> list[Sample]:
    """One run: bytes at the end of backward, and the most in a step."""
    script = str(Path(__file__).with_name("rank.py"))
    # Memory that is freed goes back to the system at once: what is measured is what is held.
    settings = tuned(ranks) | {"OMP_NUM_THREADS": "1", "MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_TRIM_THRESHOLD_": "0"}
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "samples.jsonl"
        command = [script, "--precision", precision, "--shard", shard, "--out", str(out)]
        finish(start(command, ranks, settings), LONGEST_SECONDS)
        return list(read_samples(out))


if __name__ == "__main__":
    main()
