"""`WorkerCopies`: notices when the workers of a task hold an outdated copy of its data set or of its `collate`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import FunctionType
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.excerpts import excerpt
from hpctrain.base.own_modules import is_library
from hpctrain.base.text import system_text
from hpctrain.base.user_objects import CONTAINERS, content_of
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.torch_support.reachable import is_of_library
from hpctrain.train.tasks.torch_used_objects import used_by

_MOST_BYTES = 2**25  # of an array that is compared whole
_MOST_MAPPED_BYTES = 2**20  # of one in a file that is mapped read-only or shared
_NUM_MAPPED_ELEMENTS = 128  # of a larger one; each costs a read of the file system
_IN_MEMORY = " /dev/", " /memfd:"  # names of shared memory
_COPY_ON_WRITE = "rw-p", "rwxp"  # permissions of a map


class WorkerCopies:
    """Workers should stay if they can: new ones lose their caches, and repeat what their own generators have drawn."""

    def __init__(self, *roots: Any) -> None:
        self._roots = roots
        self._copied, self._of_modules = _Changes(), _Changes()

    def have_changed(self) -> bool:
        """Return whether anything that they use has changed since the last call."""
        return self._copied.has_changed(self._used())

    def have_globals_changed(self) -> bool:
        """The same for global variables and attributes of classes, which a pickled copy does not include."""
        used = self._used()
        code = [*dict.fromkeys(filter(_is_code_of_user, [*used, *map(type, used)]))]
        return self._of_modules.has_changed(used_by(code)[1:])  # the first is that new list

    def _used(self) -> list[Any]:
        return [value for root in self._roots for value in used_by(root)]


class _Changes:
    """Compares objects with those of the last call: arrays by their values, and all others by their identity."""

    def __init__(self) -> None:
        self._reached: list[Any] = []  # kept, so that no other object gets one of their ids
        self._marks: list[int] = []

    def has_changed(self, reached: list[Any]) -> bool:
        marks = []
        mapped_files = cache(_mapped_files)
        for value in {id(value): value for value in reached}.values():
            if type(value) in CONTAINERS:
                reached += content_of(value)
            elif type(value) is np.ndarray or (type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_cpu):
                with suppress(Exception):  # such as for a tensor without values
                    marks.append(checksum(_compared_part(value, mapped_files)))
        marks += map(id, reached)
        before, self._marks, self._reached = self._marks, marks, reached
        return bool(before) and before != marks


def _is_code_of_user(value: Any) -> bool:
    if type(value) is FunctionType:
        return not is_of_library(value)
    return issubclass(type(value), type) and not is_library(str(value.__module__))


def _compared_part(array: Any, mapped_files: Callable[[], list[range]]) -> Any:
    """Return the whole array, or evenly spaced parts of a large one."""
    if array.nbytes <= _MOST_MAPPED_BYTES:
        return array
    address = array.data_ptr() if torch.is_tensor(array) else array.ctypes.data
    if any(address in addresses for addresses in mapped_files()):
        return excerpt(array, _NUM_MAPPED_ELEMENTS)
    stride = 1 + array.nbytes // _MOST_BYTES
    if len(array) >= stride:
        return array[::stride]
    longest_axis = int(np.argmax(array.shape))  # the first is short, as in (variables, times, points)
    return array[(slice(None),) * longest_axis + (slice(None, None, stride),)]


def _mapped_files() -> list[range]:
    """Return the addresses of files that are mapped read-only or shared, so that forked workers see the same values.

    A private, writable map, as of `torch.load(mmap=True)`, is like other memory: workers do not see what this process
    writes into it. Only Linux lists the maps, and a tensor does not know that it is mapped.
    """
    ranges = []
    for line in system_text(Path("/proc/self/maps")).split("\n"):
        addresses, _, description = line.partition(" ")
        is_file = " /" in description and not any(name in description for name in _IN_MEMORY)
        if is_file and not description.startswith(_COPY_ON_WRITE):
            start, stop = addresses.split("-")
            ranges.append(range(int(start, 16), int(stop, 16)))
    return ranges
