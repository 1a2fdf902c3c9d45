"""A digest shows another order, split or numbering of samples. It shows no move, and reads no sample."""

from collections import OrderedDict, UserDict
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from hpctrain.checks.samples.sample_digest import SampleDigest
from hpctrain.checks.samples.unused_lists import without_unused_lists

LENGTH = 40


class Holding(Dataset):
    def __init__(self, length=LENGTH, **attributes):
        vars(self).update(attributes, length=length)

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.fill(index)
        pytest.fail("a sample was read")

    def fill(self, index):
        self.decoded[index] = 0


@dataclass
class Features:
    input_ids: list


def table(order, root):
    import pandas

    return Holding(rows=pandas.DataFrame({"file": [f"{root}/{n}.png" for n in order], "site": "a"}))


BY_ORDER = {
    "tensors": lambda order, root: TensorDataset(torch.tensor(order) / 7),
    "indices": lambda order, root: Subset(Holding(), order),
    "files": lambda order, root: Holding(files=[(f"{root}/{n}.png", 0) for n in order]),
    "folders": lambda order, root: Holding(cases=[{"image": Path(f"{root}/{n}/image.nii")} for n in order]),
    "records": lambda order, root: Holding(cases=[SimpleNamespace(path=f"{root}/{n}") for n in order]),
    "shards": lambda order, root: Holding(shards=[f"{root}/{n}.h5" for n in order[:3]]),
    "a data set for each file": lambda order, root: ConcatDataset([Holding(path=f"{root}/{n}") for n in order]),
    "classes": lambda order, root: Holding(numbers={f"class {n}": place for place, n in enumerate(order[:5])}),
    "a vocabulary with a slash": lambda order, root: Holding(numbers={"/abcd"[n]: i for i, n in enumerate(order[:5])}),
    "numbered files": lambda order, root: Holding(numbers={f"{root}/{n}.h5": i for i, n in enumerate(order[:5])}),
    "classes by their ids": lambda order, root: Holding(numbers={10 * n: place for place, n in enumerate(order[:5])}),
    "vocabulary": lambda order, root: Holding(words=SimpleNamespace(stoi={str(n): i for i, n in enumerate(order)})),
    "ids of patients": lambda order, root: Holding(patients=order[:10]),
    "features": lambda order, root: Holding(features=[Features([n, 0]) for n in order]),
    "columns": lambda order, root: Holding(encodings=UserDict(tokens=[[n, 0] for n in order])),
    "wrapper": lambda order, root: Holding(7, inner=Holding(x=np.array(order))),
}


@pytest.mark.parametrize(
    "make", [*BY_ORDER.values(), pytest.param(table, marks=pytest.mark.outside_core)], ids=[*BY_ORDER, "table"]
)
def test_the_order_counts_and_the_folder_does_not(make):
    order = [*range(LENGTH)]
    digest, moved = SampleDigest.of(make(order, "/scratch/a")), SampleDigest.of(make(order, "data"))
    assert (digest.difference(moved), digest.suffix) == ("", moved.suffix)
    assert digest.difference(SampleDigest.of(make([4, 3, 2, 1, 0, *order[5:]], "/scratch/a")))


def test_what_belongs_to_one_process_does_not_count():
    def digest(number):
        scratch = np.full(LENGTH, number)
        return SampleDigest.of(Holding(decoded=scratch, _cache=scratch, gpus=[number], folder=f"/tmp/{number}"))

    assert digest(1) == digest(2)


def test_of_a_subset_only_its_own_rows_count():
    assert SampleDigest.of(Subset([1, 2, 3], [0, 1])) == SampleDigest.of(Subset([1, 2, 5, 6], [0, 1]))


@pytest.mark.parametrize("kind", [dict, OrderedDict])
def test_other_words_count_beside_a_slash_but_other_temporary_files_do_not(kind):
    def difference(names, other_names):
        one, other = (kind(zip(these, range(2), strict=True)) for these in (names, other_names))
        return SampleDigest.of(Holding(numbers=one)).difference(SampleDigest.of(Holding(numbers=other)))

    assert difference(["km/h", "wind"], ["km/h", "rain"]) == "other entries in dataset.numbers"
    assert not difference(["/tmp/a1", "/tmp/a2"], ["/tmp/b1", "/tmp/b2"])


class Molecules(Dataset):
    def __init__(self, elements, species):
        self.elements, self.species = elements, species
        self.num_inputs = len(self.elements) + ("H" in self.elements)

    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        return self.species.index("H")


def test_a_resume_leaves_out_a_list_that_is_only_counted():
    def digest(elements, species):
        dataset = Subset(Molecules([*elements], [*species]), range(5))
        return without_unused_lists(SampleDigest.of(dataset), dataset)

    assert not digest("HCO", "HCO").difference(digest("OCH", "HCO"))
    assert digest("HCO", "HCO").difference(digest("HCO", "OCH")) == "other entries in dataset.species"
