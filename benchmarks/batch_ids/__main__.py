"""Does the time that a rank needs for the ids of a step grow with the number of ranks?

One process acts as rank 0, at a fixed local batch, and reads no data. Figures are medians of processor time, in
milliseconds for a step. They are means over a whole epoch, and so include its preparation. Each rank adds 150 batches
to the data. The sampler is a `WeightedRandomSampler` with 100,000 weights and passes of 20 steps; "only drawing"
iterates over its batches without hpctrain.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from statistics import median
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, WeightedRandomSampler

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import read_environment, result_files
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.data.chunks import SampleChunks
from hpctrain.data.loader import Loader
from hpctrain.privacy.keystream import poisson_sample
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.loading.torch_sampler_passes import SamplerPasses

NUM_STEPS, NUM_SHORT_STEPS = 150, 20


@dataclass
class Ids:
    """A data set whose samples are their ids."""

    length: int
    held: np.ndarray | None = None
    chunks: SampleChunks | None = None

    def __len__(self) -> int:
        return self.length

    def read(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        return ids, ids


def loader_of(ranks: int, local: int, **layout: Any) -> Loader:
    data = Ids(NUM_STEPS * local * ranks, **layout)
    return Loader(data, batch_size=local * ranks, rank=0, size=ranks, seed=0, shuffle=True, prefetch=0)


def arrays(ranks: int, local: int) -> Iterable[Any]:
    return loader_of(ranks, local).epoch(0)


def table(ranks: int, local: int) -> Iterable[Any]:
    return loader_of(ranks, local, held=np.arange(NUM_STEPS * local)).epoch(0)


def chunks(ranks: int, local: int) -> Iterable[Any]:
    bounds = local * np.arange(NUM_STEPS * ranks + 1)
    return loader_of(ranks, local, chunks=SampleChunks(bounds, 16 * ranks, 0, 1, 0, 4, in_rounds=True)).epoch(0)


def private(ranks: int, local: int) -> Iterable[Any]:
    loader, length = loader_of(ranks, local), NUM_STEPS * local * ranks
    loader.draw = lambda epoch, index: (poisson_sample(index.to_bytes(32), length, 1 / NUM_STEPS), epoch)
    return loader.epoch(0)


def only_drawing(ranks: int, local: int) -> Iterable[Any]:
    weights: Any = torch.ones(100_000)
    return BatchSampler(WeightedRandomSampler(weights, NUM_SHORT_STEPS * local * ranks), local * ranks, False)


def sampler(ranks: int, local: int) -> Iterable[Any]:
    passes = SamplerPasses(only_drawing(ranks, local), None, "sampler", 0, print)
    passes.keep_in_checkpoints()
    return (batch.at(range(0, local * ranks, ranks)) for batch in passes.batches(0, 0, 0, None))


def cost(ranks: int, local: int) -> Iterable[Any]:
    costs = SampleCosts(np.random.default_rng(0).integers(1, 500, local * ranks), None)
    return (costs.places(range(local * ranks), 0, ranks) for _ in range(NUM_STEPS))


LOCAL_BATCHES = {table: 1024, arrays: 1024, chunks: 1024, sampler: 128, only_drawing: 128, cost: 64, private: 64}


def milliseconds(case: Callable[[int, int], Iterable[Any]], ranks: int, local: int) -> float:
    began = time.process_time()
    num_steps = sum(1 for _ in case(ranks, local))
    return 1e3 * (time.process_time() - began) / num_steps


def main() -> None:
    options = parser(__doc__, repeats=5, in_parts=False)
    options.add_argument("--ranks", type=positive_numbers, default="8,64,512", help="world sizes, comma-separated")
    asked = options.parse_args()
    torch.set_num_threads(1)
    rows = [["case", "local batch", *(f"{ranks:,} ranks" for ranks in asked.ranks)]]
    with result_files("batch_ids", asked) as files:
        files.begin()
        for case, local in LOCAL_BATCHES.items():
            name = case.__name__.replace("_", " ")
            rows.append([name, f"{local:,}"])
            for ranks in asked.ranks:
                times = [milliseconds(case, ranks, local) for _ in range(asked.repeats)]
                append_samples(files.data, [Sample({"ranks": ranks}, name, *timed) for timed in enumerate(times)])
                rows[-1].append(f"{median(times):.2f}")
        print(aligned(rows))
        text = page("batch_ids", (__doc__ or "").strip(), {"Milliseconds": rows}, read_environment(files.data))
        files.page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
