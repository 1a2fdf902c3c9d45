"""Does `data.order="chunks"` converge as a full shuffle does, if the file is sorted by class?

The training samples are sorted by class, and written to HDF5 in chunks: 16 of the digits, 256 images of Fashion-MNIST,
or 32 of the 128 points that scatter around each of 1,000 random centres. An MLP with 128 hidden units learns them in
batches of 64, by SGD with momentum, for 10, 2 or 1 epochs. The learning rate is constant, because a decay would hide a
poor order. Each repeat has another seed for weights and order, the same for all contenders. Figures are the mean and
the standard deviation on the test data, at the end.

"chunks" has the default `data.shuffle_bytes`, which holds all these data; the next two rows hold fewer chunks. "lanes"
is `data.chunk_order=lanes` with the default buffer. The last column says whether a job notes that it mixes poorly.
"""

from __future__ import annotations

import json
import math
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, pstdev
from typing import Any

import h5py
import numpy as np
import torch

from benchmarks.harness.arguments import parser, some_of
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import read_environment, result_files
from benchmarks.reproduce.data import FASHION_MNIST, DataError, check_fashion_mnist, read_fashion_mnist
from hpctrain.data.dataset import Dataset
from hpctrain.data.loader import Loader
from hpctrain.data.open import OpenedData, open_data
from hpctrain.job.settings import Data

BATCH_SIZE = 64
Samples = tuple[np.ndarray, np.ndarray]


@dataclass(frozen=True)
class Case:
    """Inputs are flat float32."""

    train: Samples
    test: Samples
    chunk_rows: int
    epochs: int
    chunks_in_memory: tuple[int, ...]


def main() -> None:
    options = parser(__doc__, repeats=3, in_parts=False)
    options.add_argument("--data", type=some_of(CASES), default=",".join(CASES), help="comma-separated")
    options.add_argument("--fashion-mnist", type=Path, default=FASHION_MNIST, help="the folder of its four .gz files")
    asked = options.parse_args()
    try:
        cases = {name: CASES[name](asked.fashion_mnist) for name in asked.data}
    except DataError as error:
        options.error(str(error))
    torch.set_num_threads(1)
    table = [["data", "order", "test loss", "test accuracy in %", "noted"]]
    with result_files("order", asked, "") as files, tempfile.TemporaryDirectory() as folder:
        files.begin({"repeats": str(asked.repeats)})
        for data, case in cases.items():
            for name, samples in contenders(case, Path(folder) / f"{data}.h5").items():
                losses, accuracies = zip(*(train(case, samples, seed) for seed in range(asked.repeats)), strict=True)
                with files.data.open("a") as file:
                    print(json.dumps({"data": data, "order": name, "loss": losses, "accuracy": accuracies}), file=file)
                is_noted = samples.chunks and samples.chunks.notes(1)
                table.append([data, name, spread(losses, 3), spread(accuracies, 1), "yes" if is_noted else "no"])
        print(aligned(table))
        text = page("order", (__doc__ or "").strip(), {"Means": table}, read_environment(files.data))
        files.page.write_text(text, encoding="utf-8")


def spread(values: tuple[float, ...], decimals: int) -> str:
    return f"{mean(values):.{decimals}f} ± {pstdev(values):.{decimals}f}"


def opened(**settings: Any) -> OpenedData:
    return open_data(Data(normalize="none", **settings), dtype="float32", rank=0, size=1, gather=lambda value: [value])


def digits(_: Path) -> Case:
    data = opened(source="digits", scale=16.0)
    assert data.test is not None
    train, test = (part.read(np.arange(len(part))) for part in (data.train, data.test))
    return Case((train[0].reshape(-1, 64), train[1]), (test[0].reshape(-1, 64), test[1]), 16, 10, (16, 8))


def fashion_mnist(folder: Path) -> Case:
    check_fashion_mnist(folder)
    parts = (read_fashion_mnist(folder, split).tensors for split in ("train", "t10k"))
    train, test = ((images.flatten(1).numpy(), labels.numpy()) for images, labels in parts)
    return Case(train, test, 256, 2, (16, 8))


def many_classes(_: Path) -> Case:
    random = np.random.default_rng(0)
    centres = random.normal(size=(1000, 32))
    labels = np.arange(138_000) % 1000
    inputs = (centres[labels] + random.normal(size=(len(labels), 32))).astype(np.float32)
    return Case((inputs[:128_000], labels[:128_000]), (inputs[128_000:], labels[128_000:]), 32, 1, (1000, 250))


CASES = {"digits": digits, "fashion-mnist": fashion_mnist, "1000-classes": many_classes}


def contenders(case: Case, path: Path) -> dict[str, Dataset]:
    by_class = np.argsort(case.train[1], kind="stable")
    inputs, labels = (array[by_class] for array in case.train)
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=inputs, chunks=(case.chunk_rows, inputs.shape[1]))
        file["label"] = labels

    def of_job(**settings: Any) -> Dataset:
        return opened(source="hdf5", path=str(path), test_fraction=0.0, **settings).train

    chunk_bytes = 4 * case.chunk_rows * (math.prod(inputs.shape[1:]) + 1)
    samples = {"full shuffle": of_job(), "chunks": of_job(order="chunks")}
    for number in case.chunks_in_memory:
        name = f"chunks, {number:,} of {math.ceil(len(labels) / case.chunk_rows):,} in memory"
        samples[name] = of_job(order="chunks", shuffle_bytes=number * chunk_bytes)
    return {**samples, "lanes": of_job(order="chunks", chunk_order="lanes")}


def train(case: Case, samples: Dataset, seed: int) -> tuple[float, float]:
    """The loss and the accuracy on the test data."""
    torch.manual_seed(seed)
    inputs, labels = map(torch.from_numpy, case.test)
    hidden, last = torch.nn.Linear(inputs.shape[1], 128), torch.nn.Linear(128, samples.num_outputs)
    model = torch.nn.Sequential(hidden, torch.nn.ReLU(), last)
    loader = Loader(samples, batch_size=BATCH_SIZE, rank=0, size=1, seed=seed, shuffle=True, prefetch=0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    for epoch in range(case.epochs):
        for batch in loader.epoch(epoch):
            batch_inputs, batch_labels = map(torch.from_numpy, (batch.inputs, batch.targets))
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(batch_inputs), batch_labels).backward()
            optimizer.step()
    with torch.no_grad():
        outputs = model(inputs)
    accuracy = 100 * (outputs.argmax(1) == labels).double().mean()
    return torch.nn.functional.cross_entropy(outputs, labels).item(), accuracy.item()


if __name__ == "__main__":
    main()
