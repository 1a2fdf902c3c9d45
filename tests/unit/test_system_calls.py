"""Files in memory on any Python, and mappings that hold no descriptor."""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.base import system_calls
from hpctrain.base.system_calls import FileMapping, memfd_create


@pytest.fixture
def descriptor() -> Iterator[int]:
    """Of a file of two pages."""
    descriptor = memfd_create()
    os.ftruncate(descriptor, 2 * mmap.PAGESIZE)
    yield descriptor
    os.close(descriptor)


@pytest.mark.parametrize("is_in_libc", [True, False])
def test_a_file_in_memory_needs_no_wrapper(is_in_libc: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    if not is_in_libc:
        monkeypatch.setattr(system_calls, "_LIBC", SimpleNamespace(syscall=system_calls._LIBC.syscall))
    descriptor = memfd_create()
    assert os.readlink(f"/proc/self/fd/{descriptor}").startswith("/memfd:hpctrain")
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)


def test_a_mapping_holds_no_descriptor_and_ends_with_its_last_view(descriptor: int) -> None:
    def num_mappings() -> int:
        lines = Path("/proc/self/maps").read_text().splitlines()
        return sum("hpctrain" in line and line.split()[4] == str(os.fstat(descriptor).st_ino) for line in lines)

    before = set(os.listdir("/proc/self/fd"))
    view = np.asarray(FileMapping(descriptor, mmap.PAGESIZE, mmap.MAP_SHARED, offset=mmap.PAGESIZE))[1:4]
    assert set(os.listdir("/proc/self/fd")) <= before
    view[...] = 7
    assert os.pread(descriptor, 5, mmap.PAGESIZE) == bytes([0, 7, 7, 7, 0])
    assert num_mappings() == 1
    del view
    assert num_mappings() == 0


def test_what_cannot_be_mapped_is_an_error(descriptor: int) -> None:
    with pytest.raises(OSError, match="too short"):
        FileMapping(descriptor, 2 * mmap.PAGESIZE + 1, mmap.MAP_SHARED)
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        FileMapping(descriptor, 1, mmap.MAP_SHARED, offset=1)
