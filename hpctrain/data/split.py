"""The splits of `data.split` that depend on the samples: stratified, by group, and by time.

Each is a function of the settings and of one key for each sample, so it is the same on any ranks. Stored runs depend
on these functions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING
from zlib import crc32

import numpy as np

from hpctrain.data.order import Indices, Purpose, keyed_order, num_held_out
from hpctrain.data.targets import as_labels
from hpctrain.data.times import time_order
from hpctrain.errors import DataError

if TYPE_CHECKING:
    from hpctrain.job.settings import Data


@dataclass(frozen=True)
class KeyedSplit:
    """The ascending positions of the training samples and the held-out ones, and a note for the user."""

    train: Indices
    test: Indices
    note: str

    @property
    def fingerprint(self) -> dict[str, int]:
        """The entry by which a resumed run notices that changed keys have moved samples to the other side."""
        return {"the held-out samples": crc32(self.test.tobytes())}


def split_by_keys(keys: np.ndarray, settings: Data) -> KeyedSplit:
    """`keys` has the class number of each sample, or its word in `data.split_column`. Raises DataError."""
    split = {"stratified": _stratified, "group": _by_group, "time": _by_time}[settings.split]
    is_held_out, which = split(keys, settings)
    note = f"held out: {which} ({is_held_out.mean():.1%} of the samples)"
    return KeyedSplit(np.flatnonzero(~is_held_out), np.flatnonzero(is_held_out), note)


def _stratified(classes: Indices, settings: Data) -> tuple[np.ndarray, str]:
    shuffled = keyed_order(len(classes), Purpose.SPLIT, settings.split_seed)[:]
    by_class = shuffled[np.argsort(classes[shuffled], kind="stable")]
    is_held_out = np.zeros(len(classes), bool)
    for members in np.split(by_class, np.bincount(classes).cumsum()[:-1]):
        is_held_out[members[: num_held_out(len(members), settings.test_fraction)]] = True
    if not is_held_out.any():
        raise DataError(f"data.split=stratified needs a class with two samples, but all {len(classes):,} labels differ")
    return is_held_out, "the same share of each class"


def _by_group(words: np.ndarray, settings: Data) -> tuple[np.ndarray, str]:
    _, groups, sizes = np.unique(as_labels(words), return_inverse=True, return_counts=True)
    _check_several(len(sizes), words, settings)
    num_lacking = num_held_out(len(words), settings.test_fraction)
    chosen: list[int] = []
    for group in keyed_order(len(sizes), Purpose.SPLIT, settings.split_seed)[:]:
        comes_closer = sizes[group] < 2 * num_lacking
        if comes_closer and len(chosen) < len(sizes) - 1:
            chosen.append(group)
            num_lacking -= int(sizes[group])
    chosen = chosen or [int(sizes.argmin())]
    return np.isin(groups, chosen), f'{len(chosen):,} of the {len(sizes):,} groups of "{settings.split_column}"'


def _by_time(words: np.ndarray, settings: Data) -> tuple[np.ndarray, str]:
    distinct, places = np.unique(words, return_inverse=True)
    times = time_order(distinct.tolist(), settings)[places]
    sizes = np.bincount(times)
    _check_several(len(sizes), words, settings)
    num_later = len(words) - sizes.cumsum()[:-1]
    first = 1 + np.abs(num_later - num_held_out(len(words), settings.test_fraction)).argmin()
    return times >= first, f'"{settings.split_column}" from {words[times == first][0]} to {words[times.argmax()]}'


def _check_several(num_values: int, words: np.ndarray, settings: Data) -> None:
    if num_values < 2:
        raise DataError(
            f'data.split={settings.split} needs at least two values of "{settings.split_column}", but all '
            f'{len(words):,} samples have "{words[0]:.60}": check data.split_column'
        )
