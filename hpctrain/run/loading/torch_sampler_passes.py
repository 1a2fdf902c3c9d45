"""`SamplerPasses`: the global batches of a user's sampler, as indices.

Every rank runs the whole sampler, with global generators that are seeded alike, so a pass needs no communication.
A resumed pass is drawn again from the state in which it began, without reading samples.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any
from zlib import crc32

import numpy as np
import torch

from hpctrain.arrays.global_generators import global_generators, seed_generator
from hpctrain.base.notes import warning
from hpctrain.collectives.group import Group
from hpctrain.errors import CheckpointError, DataError, SettingsError
from hpctrain.run.loading.batch_source import other_batches_error
from hpctrain.run.loading.dataset_kinds import stated_length
from hpctrain.run.loading.repeated_work import RepeatedWork
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.run.loading.torch_sampler_state import SamplerState, same

_VERSION = 2  # 1 has the checksum of the indices as text
_NUM_TRIAL_BATCHES = 8
_REMEDY = "pass a batch_sampler that yields NumPy arrays, or no sampler if it only shuffles"


@dataclass(frozen=True)
class DrawnBatch:
    """A global batch before it is read.

    Attributes:
        indices: those of the data set: int64, or objects if they are no integers.
        first_id: the number of samples that the pass has drawn before.
        checksum: of the pass up to here.
        state: returns what a checkpoint needs to resume after this batch.
    """

    indices: np.ndarray
    first_id: int
    checksum: int
    is_last: bool
    state: Callable[[], dict[str, Any]]

    def at(self, places: Sequence[int]) -> tuple[np.ndarray, dict[int, Any]]:
        """Return the ids at some places of the batch, and the index for each of these ids."""
        offsets = np.array(places, np.int64)
        ids = self.first_id + offsets
        return ids, dict(zip(ids.tolist(), self.indices[offsets].tolist(), strict=True))


class _PassGenerators:
    """The global generators as a sampler sees them in one pass."""

    def __init__(self, seed: int, key: int, *, only_torch: bool = False) -> None:
        self._unused = ("python", "numpy") if only_torch else ()  # their states are slow to exchange
        self._key = f"sampler {seed} {key}"
        self._states: dict[str, Any] = {}

    @contextmanager
    def in_use(self) -> Iterator[None]:
        generators = {name: one for name, one in global_generators().items() if name not in self._unused}
        with ExitStack() as undo:
            for name, generator in generators.items():
                undo.callback(generator.set, generator.get())
                if name in self._states:
                    generator.set(self._states[name])
                else:
                    seed_generator(name, crc32(f"{self._key} {name}".encode()))
            yield
            self._states = {name: generator.get() for name, generator in generators.items()}


class _Draws:
    """One iteration over a batch sampler. `waiting` has the batches that are drawn and not yet handed on."""

    def __init__(self, batches: Iterator[np.ndarray], generators: _PassGenerators) -> None:
        self._batches = batches
        self._generators = generators
        self._num_samples = 0
        self.waiting: deque[tuple[np.ndarray, int, int]] = deque()
        self.num_calls = 0
        self.checksum = 0
        self.checksum_of_version_1 = 0
        self.is_open = True

    def draw(self, number: int, *, keep: bool = True, version: int = _VERSION) -> None:
        self.num_calls += number
        with self._generators.in_use():
            for indices in islice(self._batches, number):
                self.checksum = _checksum_of(indices, self.checksum)
                if version == 1:
                    listed = indices.tolist()
                    are_numbers = {*map(type, listed)} == {int}
                    self.checksum_of_version_1 = checksum(
                        repr(listed) if are_numbers else listed, self.checksum_of_version_1
                    )
                if keep:
                    self.waiting.append((indices, self._num_samples, self.checksum))
                self._num_samples += len(indices)

    def has_more(self) -> bool:
        if not self.waiting:
            self.draw(1)
        return bool(self.waiting)


class SamplerPasses:
    """Draws passes from a batch sampler, and resumes them."""

    def __init__(self, sampler: Any, dataset: Any, name: str, seed: int, note: Callable[[str], None]) -> None:
        """Raises SettingsError if the sampler gives only the part of one rank."""
        self.name = name
        self.batch_sampler = sampler
        self._seed = seed
        self._warn: Callable[[str], None] = lambda text: note(warning("resume-not-exact", text))
        self._drawing = RepeatedWork(note, f"draws all indices of the {name}", _REMEDY)
        self._num_ranks = 1
        self._state = SamplerState(sampler, dataset)
        self._is_saved = False
        # An epoch above 0 has been set by the script already.
        self._given_epochs = {path: min(epoch, 0) for path, epoch in self._epoch_attributes().items()}
        self._newest: _Draws | None = None
        self._open_length: int | None = None
        for _, owner, attribute, value in self._state.attributes():
            if attribute.lstrip("_") in ("num_replicas", "world_size") and isinstance(value, int) and value > 1:
                raise SettingsError(
                    f"the {type(owner).__name__} has {attribute}={value}, but the loader divides each batch among the "
                    f"ranks itself: pass the sampler that one process would use ({attribute}=1, rank=0), or none"
                )

    def agree(self, world: Group) -> None:
        """Give the sampler's generators the states of rank 0, and compare batches. All ranks. Raises DataError."""
        self._num_ranks = world.size
        if world.size == 1:
            return
        generators = self._state.generators()
        states = {path: generator.get() for path, generator in generators.items() if world.rank == 0}
        for path, state in world.comm.gather_objects(states)[0].items():
            if path in generators:
                generators[path].set(state)
        if len({*world.comm.gather_objects(self._trial_checksum())}) > 1:
            raise other_batches_error(f"the {self.name}")

    def _trial_checksum(self) -> int | None:
        shared = {id(value): value for *_, value in self._state.attributes() if self._state.is_data(value)}
        with suppress(Exception):  # it cannot be copied, or is not ready; each step compares the batches too
            draws = _Draws(_index_arrays(deepcopy(self.batch_sampler, shared)), _PassGenerators(self._seed, 0))
            draws.draw(_NUM_TRIAL_BATCHES, keep=False)
            return draws.checksum
        return None

    @property
    def length(self) -> int | None:
        """The number of batches that the sampler states for the open pass, or else for the next."""
        return self._open_length or self._stated_length(0)

    def _stated_length(self, key: int) -> int | None:
        if _is_of_torch(self.batch_sampler):
            return stated_length(self.batch_sampler)
        before = self._state.snapshot()  # some samplers count their batches by drawing them
        with _PassGenerators(self._seed, key).in_use():
            length = stated_length(self.batch_sampler)
        if not same(before, self._state.snapshot()):
            self._state.load(before)
        return length

    def keep_in_checkpoints(self) -> None:
        """Say that the sampler is as a resumed script makes it, and that checkpoints will hold `state_dict`."""
        if not self._is_saved:
            self._state.set_baseline()
        self._is_saved = True

    def state_dict(self) -> dict[str, Any]:
        """Return the present state of the sampler."""
        return {"version": _VERSION, "given_epochs": self._given_epochs, **self._state.snapshot()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raises CheckpointError."""
        if state.get("version") not in (1, _VERSION):
            raise CheckpointError(
                f"the checkpoint has no state of version 1 or {_VERSION} for the {self.name}: resume with the script "
                "and the release that wrote it"
            )
        self._given_epochs = state["given_epochs"]
        self._state.load(state)

    def batches(self, key: int, epoch: int, start: int, state: Any) -> Generator[DrawnBatch]:
        """Yield a pass from batch `start` on; `state` is that of the batch before. Raises DataError."""
        saved = state() if callable(state) else state
        if saved:
            self.load_state_dict(saved["begin"])
        else:
            self._set_epoch(key, epoch)
        begin = self.state_dict()
        length = self._stated_length(key)
        generators = _PassGenerators(self._seed, key, only_torch=_is_of_torch(self.batch_sampler))
        batches = _index_arrays(self.batch_sampler)
        # The batches that a resume draws again say nothing about the time of a step.
        draws = _Draws(chain(islice(batches, start), self._drawing.timed(batches, self._num_ranks)), generators)
        draws.draw(start, keep=False, version=saved["begin"]["version"] if saved else _VERSION)
        if saved:
            self._catch_up(draws, saved)
        is_nested = self._newest is not None and self._newest.is_open
        self._newest = draws
        self._open_length = length
        number = start
        try:
            while draws.has_more():
                indices, first_id, total = draws.waiting.popleft()
                number += 1
                # Looking ahead would delay what the script changes in the sampler, so a stated length is believed.
                is_last = number >= (length or 0) and not draws.has_more()
                if number == start + 1 or is_last:
                    self._note_unsaved_state(begin, is_nested=is_nested)
                yield DrawnBatch(indices, first_id, total, is_last, partial(self._state_of_pass, begin, draws, total))
        finally:
            self._open_length = None
            draws.is_open = False
        if not number:
            raise DataError(f"the {self.name} gives no batch: each iter() of it must begin a new pass")

    def _state_of_pass(self, begin: Mapping[str, Any], draws: _Draws, total: int) -> dict[str, Any]:
        now = self.state_dict() if draws.is_open or draws is self._newest else None  # else of the next pass
        return {"begin": begin, "checksum": total, "calls": draws.num_calls, "now": now}

    def _catch_up(self, draws: _Draws, saved: Mapping[str, Any]) -> None:
        """Draw the batches that had been read ahead, and restore what the script had changed during the pass."""
        total = draws.checksum_of_version_1 if saved["begin"]["version"] == 1 else draws.checksum
        if draws.num_calls and total != saved["checksum"]:
            self._warn(
                f"the {self.name} does not repeat the first {draws.num_calls:,} batches of its pass, so the resumed "
                "run may get other samples than an undisturbed one: seed it, and change it only between passes"
            )
        draws.draw(saved["calls"] - draws.num_calls)
        if saved["now"]:
            self.load_state_dict(saved["now"])

    def _epoch_attributes(self) -> dict[str, int]:
        return {
            path: value
            for path, _, name, value in self._state.attributes()
            if name.endswith("epoch") and not name.endswith("per_epoch") and isinstance(value, int)
        }

    def _set_epoch(self, key: int, epoch: int) -> None:
        """Call `set_epoch`, unless the script or the sampler itself counts the epochs."""
        if not self._is_saved or self._epoch_attributes() != self._given_epochs:
            return
        with _PassGenerators(self._seed, ~key).in_use():
            for part in self._state.parts().values():
                if hasattr(part, "set_epoch"):
                    part.set_epoch(epoch)
                    break  # it passes the call on to those that it wraps
        self._given_epochs = self._epoch_attributes()

    def _note_unsaved_state(self, begin: Mapping[str, Any], *, is_nested: bool) -> None:
        if is_nested and not same(begin, self.state_dict()):
            self._warn(
                f"two open passes change the state of the {self.name}, so the run cannot be resumed exactly: give the "
                "evaluation a loader with a sampler of its own"
            )
        parts = self._state.parts().values()
        has_iterator = any(isinstance(part, Iterator) and not hasattr(part, "__dict__") for part in parts)
        if has_iterator and not any(hasattr(part, "state_dict") for part in parts):
            self._warn(
                f"the {self.name} keeps an iterator, which cannot be saved, so a run that is resumed after its first "
                "pass may get other batches: make iterators in __iter__, or add state_dict() and load_state_dict()"
            )
        if not self._is_saved and not same(begin, self.state_dict()):
            self._warn(
                f"the {self.name} has a state, which is not saved between passes because its loader is made inside the "
                "loop: if later passes depend on it, make the loader before the loop, or pass that state to run.track()"
            )


def _is_of_torch(sampler: Any) -> bool:
    """Return whether it is one of torch's own samplers or a list, which run no code of the user."""
    if hasattr(sampler, "sampler") and not _is_of_torch(sampler.sampler):
        return False
    return type(sampler) is list or type(sampler).__module__.startswith("torch.utils.data.")


def _index_arrays(sampler: Any) -> Iterator[np.ndarray]:
    yield from filter(len, map(_index_array, sampler))


def _index_array(batch: Any) -> np.ndarray:
    """Return a copy of a batch. Integers take no step in Python each, because a global batch may have millions."""
    if isinstance(batch, torch.Tensor) and not batch.is_floating_point():
        batch = batch.cpu().numpy()
    if isinstance(batch, np.ndarray) and batch.ndim == 1 and batch.dtype.kind == "i":
        return batch.astype("<i8")
    indices = batch.tolist() if hasattr(batch, "tolist") else batch
    if isinstance(indices, str) or not hasattr(indices, "__iter__"):
        raise DataError(
            f"batch_sampler gives a {type(indices).__name__}, not a list of indices: pass it as sampler instead"
        )
    indices = tuple(indices)
    if indices and type(_plain(indices[0])) is int:
        with suppress(struct.error, TypeError):  # not all are integers of 64 bits
            return np.frombuffer(struct.Struct(f"<{len(indices)}q").pack(*indices), "<i8")  # faster than np.array
    return np.fromiter(map(_plain, indices), object, len(indices))


def _plain(index: Any) -> Any:
    return index.item() if getattr(index, "ndim", None) == 0 else index


def _checksum_of(indices: np.ndarray, before: int) -> int:
    if isinstance(indices[0], str | tuple):
        with suppress(TypeError, ValueError):  # tuples of different shapes are taken one by one
            indices = np.array(indices.tolist())
    return checksum(indices, before)
