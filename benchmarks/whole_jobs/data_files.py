"""The generated data. Their labels can be learnt, in part even from the first 16 numbers of a sample."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import numpy as np

NUM_CLASSES = {"parquet": 2, "csv": 2, "npy": 10, "hdf5": 4, "images": 4}
JPEG_SIZE = (224, 224)


def write_table(path: Path, num_samples: int, random: np.random.Generator) -> None:
    import pyarrow.csv
    import pyarrow.parquet

    inputs = random.standard_normal((28, num_samples), np.float32)
    columns = {f"f{number}": column for number, column in enumerate(inputs)}
    columns["label"] = (inputs[0] * inputs[1] + inputs[2] > 0).astype(int)
    if path.suffix == ".csv":
        pyarrow.csv.write_csv(pyarrow.table(columns), path)
    else:
        pyarrow.parquet.write_table(pyarrow.table(columns), path, row_group_size=50_000)


def write_small_images(path: Path, num_samples: int, random: np.random.Generator) -> None:
    labels = random.integers(NUM_CLASSES["npy"], size=num_samples)
    images = random.integers(200, size=(num_samples, 3, 32, 32), dtype=np.uint8)
    images += 5 * labels.astype(np.uint8).reshape(-1, 1, 1, 1)
    path.mkdir()
    np.save(path / "x.npy", images)
    np.save(path / "y.npy", labels)


def write_maps(path: Path, num_samples: int, random: np.random.Generator) -> None:
    import h5py

    labels = random.integers(NUM_CLASSES["hdf5"], size=num_samples)
    maps = random.standard_normal((num_samples, 4, 128, 128), np.float32)
    maps += labels.astype(np.float32).reshape(-1, 1, 1, 1)
    with h5py.File(path, "w") as file:
        file["y"], file["x"] = labels, maps


def write_jpegs(path: Path, num_samples: int, random: np.random.Generator) -> None:
    """Smooth shapes with grain. The class decides a tint, and the place of a white mark in the top left corner."""
    from PIL import Image

    tints = 60 * np.eye(NUM_CLASSES["images"], 3)
    for number in range(num_samples):
        label = number % len(tints)
        smooth = Image.fromarray(random.integers(0, 196, (12, 12, 3), np.uint8)).resize(JPEG_SIZE)
        pixels = np.asarray(smooth) + random.normal(0, 14, (*JPEG_SIZE, 1)) + tints[label]
        pixels[:8, :16] = 0
        pixels[:8, 4 * label : 4 * label + 4] = 255
        folder = path / str(label)
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(folder / f"{number}.jpg", quality=90)


FILES = {
    "parquet": ("table.parquet", write_table),
    "csv": ("table.csv", write_table),
    "npy": ("images", write_small_images),
    "hdf5": ("maps.h5", write_maps),
    "images": ("jpegs", write_jpegs),
}


def generated(folder: Path, source: str, num_samples: int) -> Path:
    """The path of the data in `folder`. They are written unless they are there."""
    name, write = FILES[source]
    path = folder.resolve() / f"{num_samples}-{name}"
    if not path.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as unfinished:  # an interruption must not leave half of them
            write(Path(unfinished, name), num_samples, np.random.default_rng(0))
            Path(unfinished, name).rename(path)
        os.sync()  # or the first job's checkpoint would wait for these writes
    return path
