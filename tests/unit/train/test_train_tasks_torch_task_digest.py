"""The digest of a task's validation data changes with them, and with nothing else."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.run.loading.torch_reader import SampleReader
from hpctrain.train.tasks.torch_task_digest import samples_digest
from hpctrain.train.tasks.torch_task_samples import TaskSamples


def digest(dataset: Any) -> str:
    return samples_digest(TaskSamples(SampleReader(dataset, None, seed=0, rank=0), 5))


class Noise:
    def __init__(self, seed: int) -> None:
        self.generator = np.random.default_rng(seed)

    def __getitem__(self, number: int) -> float:
        return self.generator.random()


def test_values_count_but_paths_do_not() -> None:
    assert digest([(1.0, "old/a.png")] * 5) == digest([(1.0, "new/a.png")] * 5) != digest([(2.0, "old/a.png")] * 5)


def test_a_generator_of_the_data_set_neither_counts_nor_advances() -> None:
    noise = Noise(0)
    assert digest(noise) == digest(Noise(1))
    assert noise[0] == Noise(0)[0]
