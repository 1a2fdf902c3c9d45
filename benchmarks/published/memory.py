"""The GPU memory that `hpctrain.plan --gpu-memory` predicts from a config, over the peaks that others published.

    python -m benchmarks.published.memory FOLDER

FOLDER holds models.csv, memory.csv (LoRA with transformers and PEFT) and meshes.csv (full training with nanotron).
The plan is that of hpctrain's own training with the nearest settings, so a ratio also shows how the trainers differ:

- The loss of transformers holds three float32 arrays of the size of all logits. hpctrain's computes them in chunks.
- nanotron holds all logits too, in 16 bits and twice in float32. Its peaks may include the allocator's cache.
- nanotron's tensor parallelism also divides the sequences between layers. hpctrain's keeps them whole on each rank.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import ceil
from pathlib import Path

from benchmarks.published.ratio_table import Row, markdown, median_and_range, read_rows
from hpctrain.job.arguments import positive
from hpctrain.job.load import load_job
from hpctrain.pretrained.memory.torch_peak import PeakForecast

GPUS_PER_NODE = 8
MESH_TOKENS = 4096
LORA_DROPOUT = 0.1  # scripts/benchmarks/scenarios.yaml of foundation-model-stack/fms-acceleration


@dataclass(frozen=True)
class PublishedPeak:
    """The peak of a GPU in a published run, and the nearest `settings` of hpctrain. `group` is its row of the table."""

    group: str
    model: str
    num_ranks: int
    tokens: int
    lora_rank: int
    settings: tuple[str, ...]
    num_bytes: float


def lora_peak(row: Row) -> PublishedPeak:
    """Return a row of memory.csv. The plan counts tensors, so the allocator's cache is left out."""
    settings = (
        f"model.lora.r={row['lora_rank']}",
        f"model.lora.dropout={LORA_DROPOUT}",
        'model.lora.targets=["q_proj", "k_proj", "v_proj", "o_proj"]',
        f"parallel.tensor={row['tensor']}",
        f"parallel.domain={row['domain']}",
        f"parallel.shard={row['shard']}",
        f"training.batch_per_rank={row['micro_batch']}",
        f"training.checkpoint_activations={json.dumps(row['recompute'] == 'full')}",
    )
    return PublishedPeak(
        group=f"LoRA, {row['model']}, shard={row['shard']}",
        model=row["model"],
        num_ranks=int(row["ranks"]),
        tokens=int(row["tokens"]),
        lora_rank=int(row["lora_rank"]),
        settings=settings,
        num_bytes=float(row["allocated_gb"]) * 1e9,
    )


def mesh_peak(row: Row) -> PublishedPeak:
    """Return a row of meshes.csv. nanotron reports GiB as "GB" (src/nanotron/helpers.py)."""
    settings = (
        f"parallel.tensor={row['tensor']}",
        f"parallel.shard={row['shard']}",
        f"training.batch_per_rank={int(row['micro_batch']) * int(row['micro_batches'])}",
        f"training.accumulate={row['micro_batches']}",
    )
    return PublishedPeak(
        group=f"all weights, tensor={row['tensor']}",
        model=row["model"],
        num_ranks=int(row["nodes"]) * GPUS_PER_NODE,
        tokens=MESH_TOKENS,
        lora_rank=0,
        settings=settings,
        num_bytes=float(row["memory_gb"]) * 2**30,
    )


def published_peaks(folder: Path) -> dict[str, list[PublishedPeak]]:
    """Return the runs by group, without pipelines, whose plan needs the weights, and without tensors across nodes."""
    peaks = [lora_peak(row) for row in read_rows(folder / "memory.csv")]
    for row in read_rows(folder / "meshes.csv"):
        if int(row["pipeline"]) == 1 and int(row["tensor"]) <= GPUS_PER_NODE:
            peaks.append(mesh_peak(row))
    groups = defaultdict(list)
    for peak in peaks:
        groups[peak.group].append(peak)
    return dict(sorted(groups.items()))


def write_configs(models: Sequence[Row], folder: Path) -> None:
    """Write the config.json of each row of models.csv into a subfolder with the name of its model."""
    for model in models:
        config: dict[str, object] = {key: int(value) for key, value in model.items() if value.isdigit()}
        config["model_type"] = model["model_type"]
        config["tie_word_embeddings"] = model["tie_word_embeddings"] == "1"
        config["max_position_embeddings"] = 2**20  # the table has none, and rotary positions have no weights
        (folder / model["model"]).mkdir()
        (folder / model["model"] / "config.json").write_text(json.dumps(config))


class Planner:
    """Predicts peaks for the models in a folder of configs. Runs of one model share the passes that were traced."""

    def __init__(self, configs: Path) -> None:
        self._configs = configs
        self._forecasts: dict[tuple[str, int, int], PeakForecast] = {}

    def predicted_bytes(self, peak: PublishedPeak) -> float:
        """Return the total that `hpctrain.plan --gpu-memory` prints for this run."""
        common = [
            "task.kind=causal_lm",
            f"model.pretrained={self._configs / peak.model}",
            f"data.path={self._configs}",
            f"data.max_tokens={peak.tokens}",
            "training.precision=bf16_mixed",
        ]
        job = load_job(None, [*common, *peak.settings])
        key = peak.model, peak.tokens, peak.lora_rank
        if key not in self._forecasts:
            self._forecasts[key] = PeakForecast(job)
        parts = self._forecasts[key].peak(job, peak.num_ranks, min(peak.num_ranks, GPUS_PER_NODE))
        return sum(parts.values())


def table(folder: Path, most_runs: int) -> Iterator[str]:
    """Yield the lines of a table of predicted over published memory, for evenly spaced runs of each group."""
    cells = []
    with tempfile.TemporaryDirectory() as configs:
        write_configs(read_rows(folder / "models.csv"), Path(configs))
        planner = Planner(Path(configs))
        for group, peaks in published_peaks(folder).items():
            sample = peaks[:: ceil(len(peaks) / most_runs)]
            ratios = [planner.predicted_bytes(peak) / peak.num_bytes for peak in sample]
            cells.append([group, f"{len(sample)} of {len(peaks)}", median_and_range(ratios)])
    return markdown(["training", "runs", "predicted over published"], cells)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--runs", type=positive, default=20, metavar="N", help="at most for each row; default: 20")
    given = parser.parse_args(arguments)
    print("Peak memory of a GPU: median (range)\n")
    print("\n".join(table(given.folder, given.runs)))


if __name__ == "__main__":
    main()
