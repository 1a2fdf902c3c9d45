"""`Fingerprint`: tells which entries of a nest of numbers and arrays have changed. A `Budget` bounds what is read.

What the budget does not allow is sampled. A tensor's version counts only then, because it misses changes through
`.data`, which is how most scripts average weights.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import islice
from mmap import mmap
from pathlib import PosixPath
from sys import getsizeof
from typing import Any, Literal
from zlib import crc32

import numpy as np
import torch

from hpctrain.arrays.excerpts import excerpt
from hpctrain.torch_support.torch_checksums import num_writes

MAPPINGS = (dict, OrderedDict, Counter, defaultdict)
SEQUENCES = (list, tuple, deque)

_SCALARS = {type(None), bool, int, float, str, bytes, PosixPath, torch.dtype, torch.device, torch.Size}
_MOST_DEPTH = 12
_CHUNKS = 16  # which are summed apart, so that moved values count as a change
_LOWEST_ADDRESS = 2**40

_SHARES = 4  # nothing gets more than a quarter of what is left, so one large thing cannot crowd out the others
_SAMPLE = 128  # entries or elements
_SMALL_BYTES = 2**14  # which are read faster than they are sampled
# Other work is charged as the bytes that could be read in its time.
_ENTRY_BYTES, _NEST_BYTES, _SCAN_BYTES = 2**12, 2**16, 2**8
_COPY_FACTOR, _TEXT_FACTOR = 4, 8


@dataclass(slots=True)
class Fingerprint:
    """`outline` and `digest` are the same in all processes and on all devices.

    Attributes:
        outline: a digest of what any budget allows, such as a shape and a sample.
        digest: of the whole content; None if it has not all been read.
        num_arrays, num_bytes: of a sampled container, these are estimates.
        parts: of the entries of a container that have been read, by their keys.
        kind: the type of a container that has a part for each entry.
        is_sampled: whether entries, at any depth, have not been looked at.
    """

    outline: int
    digest: int | None
    num_arrays: int = 0
    num_bytes: int = 0
    version: int = field(default=0, compare=False)
    parts: Mapping[Any, Fingerprint] = field(default_factory=dict)
    kind: type | None = None
    is_sampled: bool = False


Mark = Fingerprint | str
"""What changes with a value: a fingerprint if it can be saved, and else a description."""

Changes = Literal[True] | dict[Any, "Changes"]
"""True for a whole value; or the keys of those entries that have changed, with the changes of each."""


@dataclass
class Budget:
    """What one search may still spend: the objects that it visits, and the bytes that it reads."""

    num_objects: int = 6000
    num_bytes: int = 2**28

    def take_objects(self, count: int) -> bool:
        """Return whether the search may visit so many more."""
        if count > self.num_objects // _SHARES:
            return False
        self.num_objects -= count
        return True

    def fingerprint(self, value: Any, least_bytes: int = 2**20) -> Fingerprint | None:
        """Return None unless a checkpoint can hold the value.

        `least_bytes` may be spent on entries and small arrays even when nothing is left.
        """
        try:
            return self._read(value, self.num_bytes - max(self.num_bytes // _SHARES, least_bytes), 0)
        except TypeError:
            return None

    def _take_bytes(self, count: int, reserve: int) -> bool:
        if count > max(self.num_bytes - max(reserve, 0), _SMALL_BYTES):
            return False
        self.num_bytes -= count
        return True

    def _read(self, value: Any, reserve: int, depth: int) -> Fingerprint:
        """Leave `reserve` bytes for other values. Raises TypeError."""
        kind = type(value)
        if kind in (str, bytes) and len(value) > _SAMPLE:
            digest = _digest_of(value) if self._take_bytes(_TEXT_FACTOR * len(value), reserve) else None
            return Fingerprint(_digest_of([len(value), value[:: len(value) // _SAMPLE]]), digest)
        if kind in _SCALARS or issubclass(kind, np.number | np.bool_):
            digest = _digest_of(value)
            return Fingerprint(digest, digest)
        if depth > _MOST_DEPTH or is_weight(value):
            raise TypeError
        if issubclass(kind, torch.Tensor | np.ndarray):
            return self._of_array(value, reserve)
        if kind in (set, frozenset) and all(map(is_plain_key, islice(value, _SAMPLE))):
            digest = _digest_of(sorted(map(repr, value))) if self._take_scalars(value, reserve) else None
            return Fingerprint(len(value), digest)
        if kind in MAPPINGS or kind in SEQUENCES or is_named_tuple(kind):
            return self._of_container(value, reserve, depth)
        raise TypeError

    def _take_scalars(self, scalars: Collection[Any], reserve: int) -> bool:
        """Return whether they may be turned into one text."""
        if not self._take_bytes(_SCAN_BYTES * len(scalars), reserve):
            return False
        return self._take_bytes(_TEXT_FACTOR * sum(map(getsizeof, scalars)), reserve)

    def _of_container(self, container: Any, reserve: int, depth: int) -> Fingerprint:
        allowance, length = max(self.num_bytes - reserve, 0), len(container)
        values = container.values() if isinstance(container, dict) else container
        entries = _entries_of(container, allowance)
        if not all(map(is_plain_key, entries)):
            raise TypeError
        parts: dict[Any, Fingerprint] = {}
        for key, entry in entries.items():
            self.num_bytes -= _ENTRY_BYTES
            # Half of the allowance is kept in equal parts, so that a large entry leaves some for those after it.
            for_later = allowance * (len(entries) - len(parts) - 1) // (2 * len(entries))
            parts[key] = self._read(entry, reserve + for_later, depth + 1)
        first = next(iter(parts), None)
        mark = Fingerprint(_digest_of([length, first, parts and parts[first].outline]), None, parts=parts)
        mark.num_arrays = sum(part.num_arrays for part in parts.values()) * length // max(len(parts), 1)
        mark.num_bytes = sum(part.num_bytes for part in parts.values()) * length // max(len(parts), 1)
        mark.is_sampled = len(parts) < length or any(part.is_sampled for part in parts.values())
        if len(parts) == length:
            mark.kind = type(container)
            if all(part.digest is not None for part in parts.values()):
                mark.digest = _digest_of([(key, part.digest) for key, part in parts.items()])
        elif not mark.num_arrays and self._take_scalars(values, reserve) and {*map(type, values)} <= _SCALARS:
            mark.digest, mark.is_sampled = _digest_of(container), False
        return mark

    def _of_array(self, array: Any, reserve: int) -> Fingerprint:
        if isinstance(array, torch.Tensor):
            if not has_values(array):
                raise TypeError
            array, is_contiguous, version = array.detach(), array.is_contiguous(), num_writes(array)
        else:
            if type(array) is not np.ndarray or array.dtype.kind not in "biufc":  # not a mapped file
                raise TypeError
            is_contiguous, version = array.flags.c_contiguous, 0
        self.num_bytes -= _NEST_BYTES - _ENTRY_BYTES
        layout = [str(array.dtype), [*array.shape]]
        if array.nbytes <= _SMALL_BYTES:
            digest = _digest_of([layout, _checksum(array)])
            return Fingerprint(digest, digest, 1, array.nbytes)
        mark = Fingerprint(_digest_of(layout), None, 1, array.nbytes, version)
        if not _is_read_only_file(array):
            mark.outline = _digest_of([layout, excerpt(array, _SAMPLE).tolist()])
            if self._take_bytes(array.nbytes if is_contiguous else _COPY_FACTOR * array.nbytes, reserve):
                mark.digest = _digest_of([layout, _checksum(array)])
        return mark


def differs(before: Mark | None, now: Mark | None) -> bool:
    """Compare what both have read, since each search may afford other parts."""
    if not (isinstance(before, Fingerprint) and isinstance(now, Fingerprint)):
        # A sample may miss the one object for which another search has only described the same container.
        is_sampled = any(isinstance(mark, Fingerprint) and mark.is_sampled for mark in (before, now))
        return before != now and not (is_sampled and before and now)
    if before.digest is not None and now.digest is not None and bool(before.kind) == bool(now.kind):
        return before.digest != now.digest
    if before.outline != now.outline or before.version != now.version:
        return True
    if before.kind and now.kind and [*before.parts] != [*now.parts]:
        return True
    return any(differs(part, now.parts[key]) for key, part in before.parts.items() if key in now.parts)


def changes_between(before: Mark | None, now: Mark | None, earlier: Changes) -> Changes:
    """Return the `earlier` changes together with those between two marks. No change is an empty dict."""
    if earlier is True or not differs(before, now):
        return earlier
    if not (isinstance(before, Fingerprint) and isinstance(now, Fingerprint) and _have_same_places(before, now)):
        return True
    changes = dict(earlier)
    for key in {**before.parts, **now.parts}:
        if of_entry := changes_between(before.parts.get(key), now.parts.get(key), earlier.get(key, {})):
            changes[key] = of_entry
    return changes


def _have_same_places(before: Fingerprint, now: Fingerprint) -> bool:
    """Return whether a key means the same in both containers, unlike in a queue or in a list that is shuffled."""
    if before.kind is not now.kind or now.kind in (None, deque):
        return False
    if now.kind in MAPPINGS:
        kept = [key for key in before.parts if key in now.parts]
        return [*now.parts][: len(kept)] == kept
    old, new = (Counter((part.outline, part.digest) for part in mark.parts.values()) for mark in (before, now))
    is_shuffled = old == new and any(part.outline != now.parts[key].outline for key, part in before.parts.items())
    return len(before.parts) == len(now.parts) and not is_shuffled


def is_plain_key(key: Any) -> bool:
    """Return whether a key means the same after a restart, unlike a parameter or its `id()`."""
    if type(key) is tuple:
        return all(map(is_plain_key, key))
    return type(key) in _SCALARS and not (type(key) is int and key > _LOWEST_ADDRESS)


def is_named_tuple(kind: Any) -> bool:
    """Return whether this is the class of one, such as an entry of a replay buffer."""
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


def has_values(tensor: torch.Tensor) -> bool:
    """Return whether it is an ordinary tensor. FSDP leaves behind views whose memory is freed."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout != torch.strided:
        return False
    if tensor.is_meta or tensor.is_quantized or tensor.is_nested:
        return False
    return not tensor.numel() or tensor.untyped_storage().nbytes() > 0


def is_weight(value: Any) -> bool:
    """Return whether an optimizer could hold this very object, which therefore must not be replaced."""
    if not issubclass(type(value), torch.Tensor):
        return False
    return isinstance(value, torch.nn.Parameter) or (value.requires_grad and value.is_leaf)


def _entries_of(container: Any, allowance: int) -> dict[Any, Any]:
    """Return all by their keys if they fit into so many bytes, or else a sample with the first and the last."""
    is_dict, length = isinstance(container, dict), len(container)
    if length * _ENTRY_BYTES <= allowance:
        entries = dict(container.items() if is_dict else enumerate(container))
        if sum(_ENTRY_BYTES if type(entry) in _SCALARS else _NEST_BYTES for entry in entries.values()) <= allowance:
            return entries
    count = min(max(allowance // _NEST_BYTES, 2), _SAMPLE)
    if is_dict:
        last = [*islice(reversed(container.items()), count // 2)]
        return dict([*islice(container.items(), count // 2), *reversed(last)])
    stride = 2 ** ((length - 1) // count).bit_length()  # so that a smaller sample is part of a larger one
    return {index: container[index] for index in (*range(0, length, stride), length - 1)}


def _is_read_only_file(array: Any) -> bool:
    """It cannot change, and even a sample would load pages from the disk."""
    base = array
    while isinstance(base, np.ndarray | memoryview):
        base = base.base if isinstance(base, np.ndarray) else base.obj
    return isinstance(base, mmap) and not array.flags.writeable


def _checksum(array: Any) -> Any:
    return _sums(array) if isinstance(array, torch.Tensor) else crc32(np.ascontiguousarray(array).data)


def _sums(tensor: torch.Tensor) -> list[int]:
    """Sums of integers are the same in any order, and are computed on the tensor's device."""
    if not tensor.numel():
        return []
    data = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
    if data.stride(0) != 1:  # a single element may have any stride
        data = data.clone(memory_format=torch.contiguous_format)
    data = data.view(torch.uint8)
    if data.numel() % 4 == 0 and data.storage_offset() % 4 == 0:
        data = data.view(torch.int32)
    elif data.numel() % 2 == 0 and data.storage_offset() % 2 == 0:
        data = data.view(torch.int16)
    if data.numel() <= _CHUNKS:
        return data.tolist()
    kind = torch.int32 if data.dtype == torch.int32 else torch.int64  # a wider sum would copy all
    return torch.stack([chunk.sum(dtype=kind) for chunk in data.chunk(_CHUNKS)]).tolist()


def _digest_of(value: Any) -> int:
    return crc32(repr(value).encode())
