"""Which tuples and dicts are tables, and the batches of other data sets without torch."""

from collections import namedtuple

import numpy as np
import pytest

from hpctrain.errors import DataError
from hpctrain.run.loading.local_reader import LocalReader, SampleRequest
from hpctrain.run.loading.source_choice import readable_dataset
from hpctrain.run.loading.table import ArrayTable, is_table

X, Y = np.arange(30.0).reshape(10, 3), np.arange(10)
Pair = namedtuple("Pair", "x y")


class OwnIndexing(tuple):
    def __getitem__(self, index):
        return index


@pytest.mark.parametrize(
    ("dataset", "batch_size", "given", "expected"),
    [
        ((X, Y), 1, "", True),
        ((X, X), 4, "", True),
        ((X,), 4, "", True),
        (Pair(X, Y), 4, "", True),
        ((X, Y), 4, "sampler", True),
        ({"x": X, "y": X}, 1, "", True),
        ((X, X), 1, "", True),
        ((X, Y), 4, "torch", True),
        ({"x": X, "y": X}, 4, "torch", True),
        ((X, X), 4, "torch", True),
        (tuple(X), 64, "", False),
        (tuple(X[:4]), 4, "", False),
        ((X[:2], X[:5], X), 1, "", False),
        ((X, Y), 4, "collate", True),
        ((X, X[:5]), 4, "collate", False),
        (tuple(X[:4]), 8, "collate", False),
        (tuple(X[:4]), 4, "torch", False),
        ((X, X, X.astype("int64")), 2, "", True),
        ([X, Y], 4, "", False),
        ((X, 1.0), 4, "", False),
        ((), 4, "", False),
        (OwnIndexing((X, Y)), 4, "", False),
        ({0: X, 1: Y}, 1, "", False),
        ({"a": X, "b": X}, 4, "sampler torch", False),
        ((X, X[:, :2]), 4, "torch", True),
        ((X, X[:, :2]), 1, "torch", True),
        ((X, X[:5, :2]), 4, "torch", True),
        ((X, X.astype("float32")), 4, "torch", True),
    ],
)
def test_what_can_be_samples_is_no_table(dataset, batch_size, given, expected):
    facts = {f"has_{name}": name in given for name in ("collate", "sampler", "torch")}
    assert is_table(dataset, batch_size, **facts) == expected


def test_rows_keep_the_structure_of_the_table(tmp_path):
    np.save(tmp_path / "x.npy", X)
    rows = ArrayTable(Pair(np.load(tmp_path / "x.npy", mmap_mode="r"), Y))[np.array([7, 2])]
    assert (type(rows.x), rows.x.tolist(), rows.y.tolist()) == (np.ndarray, X[[7, 2]].tolist(), [7, 2])


def test_different_lengths_are_named():
    with pytest.raises(DataError, match="array 'x' has 10, array 'y' has 9"):
        ArrayTable({"x": X, "y": Y[1:]})


def read(dataset, ids):
    (batch,) = LocalReader(dataset, None, seed=0, rank=0).read_here(SampleRequest([np.array(ids)], 0))
    return batch


def test_samples_are_stacked_field_by_field():
    batch = read([{"pair": Pair(row, number), "name": f"n{number}"} for number, row in enumerate(X)], [3, 1])
    assert batch["name"] == ["n3", "n1"]
    assert (batch["pair"].x.tolist(), batch["pair"].y.tolist()) == (X[[3, 1]].tolist(), [3, 1])


@pytest.mark.parametrize(
    ("samples", "message"),
    [([X, X[1:]], "pass a collate function that pads"), ([None, None], "a NoneType is no array")],
)
def test_samples_that_cannot_be_stacked_need_a_collate_function(samples, message):
    with pytest.raises(DataError, match=message):
        read(samples, [0, 1])


def test_a_pair_of_tensors_has_a_sample_in_each_row():
    import torch

    options = {"sampler": None, "batch_sampler": None, "collate": None}
    noisy, clean = torch.arange(12.0).reshape(6, 2), torch.zeros(6, 2)
    dataset = readable_dataset((noisy, clean), 4, options, is_private=False)
    assert (len(dataset), [part.tolist() for part in dataset[1]]) == (6, [[2, 3], [0, 0]])
    rows = noisy.unbind()
    assert readable_dataset(rows, 4, options, is_private=False) is rows
    with pytest.raises(DataError, match="array 0 has 6, array 1 has 5"):
        readable_dataset((noisy, clean[:5]), 4, options, is_private=False)
