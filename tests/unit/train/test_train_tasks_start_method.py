"""The workers of a task where Python does not fork by default, as from 3.14."""

import multiprocessing
import sys
import threading

import pytest
import torch

import hpctrain
from hpctrain.errors import DataError
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.train.task_kind import IncludedTask
from hpctrain.train.tasks.torch_task_data import TaskData


class Numbers(torch.utils.data.Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.tensor([float(index)])


class Plain(hpctrain.Task):
    def model(self):
        return torch.nn.Linear(1, 1)

    def datasets(self):
        return Numbers(), None

    def loss(self, outputs, batch):
        return outputs[:, 0] ** 2


class Locked(Plain):
    """`collate` leads to something that cannot be pickled."""

    def datasets(self):
        self.lock = threading.Lock()
        return super().datasets()

    def collate(self, samples):
        return torch.cat(samples)


class Included(Locked, IncludedTask):
    data_name = "numbers"


@pytest.fixture(autouse=True)
def fork_server():
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("forkserver", force=True)
    yield
    multiprocessing.set_start_method(before, force=True)


def read_in_worker(task):
    reader = TaskData.of(task, seed=0, rank=0, workers=1, prefetch=1).train.reader
    ((batch,),) = reader.read([SampleRequest([torch.arange(4).numpy()], 0)])
    reader.end_workers()
    return batch.tolist()


def test_a_task_that_cannot_be_pickled_is_told_how_to_fork():
    with pytest.raises(DataError, match=r'by "forkserver": TypeError: cannot pickle .*set_start_method\("fork"\)'):
        read_in_worker(Locked())


def test_an_included_task_forks_unless_the_user_has_chosen(monkeypatch):
    monkeypatch.setattr(sys, "version_info", (3, 13))
    assert Included().start_method() == "forkserver"
    monkeypatch.setattr(sys, "version_info", (3, 14))
    assert read_in_worker(Included()) == [0, 1, 2, 3]
    multiprocessing.set_start_method("spawn", force=True)
    assert Included().start_method() == "spawn"
