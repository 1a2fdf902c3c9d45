"""How the script for torchrun gets its batches. It uses nothing of hpctrain."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from math import prod
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, distributed
from torch.utils.data import DataLoader


def read_arrays(source: str, path: Path) -> tuple[np.ndarray, np.ndarray]:
    if source == "npy":
        return np.load(path / "x.npy"), np.load(path / "y.npy")
    if source == "hdf5":
        import h5py

        with h5py.File(path) as file:
            return file["x"][:], file["y"][:]
    import pyarrow.csv
    import pyarrow.parquet

    table = pyarrow.csv.read_csv(path) if source == "csv" else pyarrow.parquet.read_table(path)
    columns = [column.to_numpy() for column in table.drop(["label"]).columns]
    return np.stack(columns, 1, dtype=np.float32), table["label"].to_numpy().copy()


def local_pieces(ids: Tensor, shape: Sequence[int]) -> Sequence[Tensor]:
    """This rank's part of `ids`, in pieces that fit in the processor's cache."""
    local_ids = ids.tensor_split(distributed.get_world_size())[distributed.get_rank()]
    return local_ids.split(max(1, 2**18 // prod(shape)))


class Arrays:
    """Each rank holds all samples as they are stored, and normalises each batch."""

    def __init__(self, source: str, path: Path) -> None:
        self._inputs, self.labels = map(torch.from_numpy, read_arrays(source, path))
        self.shape = self._inputs.shape[1:]

    def fit(self, train_ids: Tensor) -> None:
        """Measure the mean and the deviation of each column or channel."""
        axes = (0, *range(2, self._inputs.ndim))
        sums = torch.zeros(())
        for ids in local_pieces(train_ids, self.shape):
            piece = self._inputs.index_select(0, ids).float()
            moments = torch.stack([piece.mean(axes, keepdim=True), piece.square().mean(axes, keepdim=True)])
            sums = sums + len(ids) * moments.double()
        distributed.all_reduce(sums)
        mean, square = sums / len(train_ids)
        self._mean, self._deviation = mean.float(), (square - mean**2).sqrt().float()

    def read(self, ids: Tensor) -> Tensor:
        return self._inputs.index_select(0, ids).float().sub_(self._mean).div_(self._deviation)

    def batches(self, order: Sequence[Tensor]) -> Iterator[Tensor]:
        return map(self.read, order)


class Jpegs:
    """A DataLoader decodes the files in each epoch. Its workers persist, and send bytes, which is the least to copy."""

    def __init__(self, path: Path, workers: int) -> None:
        self._files = sorted(path.glob("*/*.jpg"))
        self.labels = torch.tensor([int(file.parent.name) for file in self._files])
        self.shape = self[0].shape
        self._order: list[list[int]] = []
        # With Python 3.14's default, the workers would import torch again, which costs seconds and memory.
        options = {"persistent_workers": True, "multiprocessing_context": "fork"} if workers else {}
        self._loader = DataLoader(self, batch_sampler=self._order, num_workers=workers, **options)

    def __getitem__(self, row: int) -> Tensor:
        from PIL import Image

        with Image.open(self._files[row]) as image:
            return torch.from_numpy(np.asarray(image).transpose(2, 0, 1).copy())

    def read(self, ids: Tensor) -> Tensor:
        return torch.stack([self[row] for row in ids.tolist()]).float().div_(255)

    def batches(self, order: Sequence[Tensor]) -> Iterator[Tensor]:
        self._order[:] = [ids.tolist() for ids in order]
        for pixels in self._loader:
            yield pixels.float().div_(255)


class Prepared:
    """The ranks prepare each sample once, into memory that they share, and gather batches into a reused buffer."""

    def __init__(self, data: Arrays | Jpegs, batch_size: int) -> None:
        self.labels, self.shape = data.labels, data.shape
        self._buffer = torch.empty(batch_size, *self.shape)
        with tempfile.NamedTemporaryFile(dir="/dev/shm") as file:
            names = [file.name]
            distributed.broadcast_object_list(names)
            values = torch.from_file(names[0], shared=True, size=len(self.labels) * prod(self.shape))
            distributed.barrier()  # all have opened the file before it is removed
        self._inputs = values.view(-1, *self.shape)
        for ids in local_pieces(torch.arange(len(self.labels)), self.shape):
            self._inputs[ids[0] : ids[-1] + 1] = data.read(ids)
        distributed.barrier()

    def batches(self, order: Sequence[Tensor]) -> Iterator[Tensor]:
        for ids in order:
            yield torch.index_select(self._inputs, 0, ids, out=self._buffer[: len(ids)])
