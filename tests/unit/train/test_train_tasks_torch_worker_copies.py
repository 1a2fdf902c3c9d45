import pickle
import sys
from operator import attrgetter

import numpy as np
import pytest
import torch

from hpctrain.train.tasks import torch_worker_copies
from hpctrain.train.tasks.torch_worker_copies import WorkerCopies


class Configuration:
    def __init__(self):
        self.scale, self.num_steps = 1.0, 0

    def __getitem__(self, name):
        return self.__getattribute__(name)


class Plain:
    def __init__(self):
        self.scale, self.num_steps = 1.0, 0


def by_key():
    configuration, key = Configuration(), "scale"
    return configuration, lambda: configuration[key]


def by_getter():
    configuration, get = Plain(), attrgetter("scale")
    return configuration, lambda: get(configuration)


def by_format():
    configuration = Plain()
    return configuration, lambda: "folder-{0.scale}".format(configuration)  # noqa: UP030, UP032


@pytest.mark.parametrize("make", [by_key, by_getter, by_format])
def test_an_attribute_counts_although_no_code_names_it(make):
    configuration, transform = make()
    copies = WorkerCopies(transform)
    assert [copies.have_changed(), copies.have_changed()] == [False, False]
    configuration.scale = 0.5
    assert copies.have_changed()


def test_an_attribute_that_is_not_used_does_not_count():
    configuration = Plain()
    copies = WorkerCopies(lambda: configuration.scale)
    copies.have_changed()
    configuration.num_steps += 1
    assert not copies.have_changed()


SETTINGS = Plain()


class Scaled:
    factor = 1.0

    def __init__(self):
        self.offset = 0.0

    def __getitem__(self, index):
        return index * self.factor * SETTINGS.scale + self.offset


@pytest.mark.parametrize("name", ["offset", "factor", "scale"])
def test_a_pickled_copy_has_only_the_changes_of_its_own_attributes(name, monkeypatch):
    dataset = Scaled()
    copies = WorkerCopies(dataset)
    assert [copies.have_globals_changed(), copies.have_globals_changed()] == [False, False]
    pickle.dumps(dataset)
    monkeypatch.setattr({"offset": dataset, "factor": Scaled, "scale": SETTINGS}[name], name, 0.5)
    assert copies.have_globals_changed() == (name != "offset")


@pytest.fixture
def compared_bytes(monkeypatch):
    sizes, checksum = [], torch_worker_copies.checksum
    monkeypatch.setattr(torch_worker_copies, "checksum", lambda part: sizes.append(part.nbytes) or checksum(part))
    return sizes


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists mapped files")
@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
@pytest.mark.parametrize("shape", [(2, 100, 100_000), (2**22,)])
def test_few_elements_of_a_mapped_file_are_read(tmp_path, compared_bytes, convert, shape):
    if str(tmp_path).startswith("/dev/"):
        pytest.skip("the temporary folder is shared memory")
    values = convert(np.lib.format.open_memmap(tmp_path / "values.npy", "w+", "float32", shape))
    copies = WorkerCopies(values)
    copies.have_changed()
    values[0] = 1
    assert copies.have_changed()
    assert compared_bytes == [512, 512]


def test_a_short_first_axis_does_not_make_the_compared_part_large(monkeypatch, compared_bytes):
    monkeypatch.setattr(torch_worker_copies, "_MOST_BYTES", 2**20)
    values = np.zeros((2, 100, 10_000), "float32")
    copies = WorkerCopies(values)
    copies.have_changed()
    values[1, 37] = 1
    assert copies.have_changed()
    assert max(compared_bytes) <= 2**20


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_a_few_changed_values_of_a_private_map_are_noticed(tmp_path, library):
    if library == "torch":
        torch.save(torch.ones(400_000), tmp_path / "values.pt")
        values = torch.load(tmp_path / "values.pt", mmap=True)
    else:
        np.save(tmp_path / "values.npy", np.ones(400_000))
        values = np.asarray(np.load(tmp_path / "values.npy", mmap_mode="c"))
    copies = WorkerCopies(values)
    copies.have_changed()
    assert not copies.have_changed()
    values[5:21] *= -1
    assert copies.have_changed()


def test_a_changed_column_of_a_wide_table_is_noticed(monkeypatch):
    monkeypatch.setattr(torch_worker_copies, "_MOST_BYTES", 2**20)
    values = np.zeros((100, 10_000), "float32")
    copies = WorkerCopies(values)
    copies.have_changed()
    values[:, -1] = 1
    assert copies.have_changed()
