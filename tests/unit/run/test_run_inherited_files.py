"""Workers have their own position in a file that the data set has opened before they were forked."""

import multiprocessing

import numpy as np

from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.torch_reader import SampleReader


class Bytes:
    def __init__(self, file):
        self.file, self.both_have_sought = file, multiprocessing.Barrier(2)

    def __getitem__(self, index):
        self.file.seek(index)
        self.both_have_sought.wait(60)
        return self.file.read(1)


def test_workers_do_not_read_at_the_positions_of_each_other(tmp_path):
    (tmp_path / "rows").write_bytes(bytes(range(100)))
    with (tmp_path / "rows").open("rb", buffering=0) as file:
        reader = SampleReader(Bytes(file), list, seed=0, rank=0, num_workers=2, multiprocessing_context="fork")
        requests = [SampleRequest([np.array([index])], 0) for index in (10, 50)]
        assert [*reader.read(requests)] == [[[bytes([10])]], [[bytes([50])]]]
        assert file.tell() == 0
