"""The checksum by which ranks compare the options of their optimizers."""

from types import SimpleNamespace
from typing import Any

import numpy as np

from hpctrain.optim.options import OptionsChecksum


def checksum(**options: Any) -> int:
    return OptionsChecksum().of([SimpleNamespace(param_groups=[{"params": [], **options}])])


def test_the_checksum_depends_on_values_and_not_on_their_types() -> None:
    usual = checksum(lr=0.5, weight_decay=0.0, betas=(0.9, 0.99))
    assert checksum(lr=np.float64(0.5), weight_decay=0, betas=[0.9, 0.99], initial_lr=1.0) == usual
    assert checksum(lr=np.float64(0.25), weight_decay=0.0, betas=(0.9, 0.99)) != usual
    assert checksum(lr=0.5, weight_decay=0.0, betas=(0.9, 0.999)) != usual


def test_the_checksum_follows_a_change() -> None:
    optimizer, watched = SimpleNamespace(lr=0.5), OptionsChecksum()
    before = watched.of([optimizer])
    optimizer.lr = 0.25
    assert before != watched.of([optimizer]) == checksum(lr=0.25)
