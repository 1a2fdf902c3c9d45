"""`LoaderReplay`: resumes a pass over a script's own DataLoader, with the batches of an undisturbed run.

A resumed pass begins with the generators and the sampler that it began with at first, and reads the used batches again.
Only that brings workers, streams and their random augmentation to the same state. Where it makes no difference, or
takes minutes, only the indices of the used batches are drawn again.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import deepcopy
from functools import partial
from itertools import chain, islice
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from hpctrain.arrays.global_generators import generators_kept, global_generators
from hpctrain.base.notes import warning
from hpctrain.errors import SettingsError
from hpctrain.run.following.fingerprints import Fingerprints, digest_of_batch
from hpctrain.run.loading.torch_sampler_state import SamplerState, same
from hpctrain.run.loading.torch_worker_start import ignore_stop_requests, signals_blocked_in_new_workers
from hpctrain.torch_support.torch_user_state import GENERATORS

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)
_MOST_SECONDS_TO_READ = 300.0  # or a job with long epochs would spend its time limit on used batches
_LONG_VALUE = 10_000  # entries, such as the weights of a sampler: they are saved only if they change
_OF_WORKERS = "the random numbers of persistent workers", "Set persistent_workers=False"
_OF_BATCHES = "the batches of this epoch", "Let the loader's samples depend only on the epoch and on seeded generators"
_DATA_PARTS = ("dataset", "datasets", "transform", "transforms", "collate_fn")


def generator_states() -> dict[str, Any]:
    """Return the states of this rank's global random generators."""
    return {name: generator.get() for name, generator in global_generators().items()}


def set_generator_states(states: Mapping[str, Any]) -> None:
    """Load what `generator_states` has returned."""
    for name, generator in global_generators().items():
        if name in states:
            generator.set(states[name])


class LoaderReplay:
    """Iterate over this in place of the loader. Its state differs by rank, and no method communicates.

    Resuming leaves the global generators alone: the caller saves and sets those of the checkpoint.

    Attributes:
        reads_ahead: whether the caller holds one batch that it has not trained on. A resumed pass begins with that.
        difference: what `resume` has found to differ from the saved pass, and what to do; else None.
    """

    def __init__(self, loader: Any, note: Callable[[str], None], *, reads_ahead: bool = False) -> None:
        """`loader` is a DataLoader or any other iterable."""
        self.loader = loader
        self.reads_ahead = reads_ahead
        self._note = note
        self._has_workers = bool(getattr(loader, "num_workers", 0))
        self._keeps_workers = self._has_workers and getattr(loader, "persistent_workers", False)
        self._is_stateful = hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")
        sources: dict[str, Any] = {name: getattr(loader, name, None) for name in ("sampler", "batch_sampler")}
        if type(sources["batch_sampler"]) is BatchSampler:
            sources = {"sampler": loader.batch_sampler.sampler}
        # Lightning hides the script's sampler in the data set of a DistributedSampler.
        sources["wrapped"] = getattr(getattr(sources["sampler"], "dataset", None), "_sampler", None)
        sources["generators"] = [*_generators_in(loader)]
        self._sampler = SamplerState(sources, getattr(loader, "dataset", None))
        self._sampler.set_baseline_of_long_values(_LONG_VALUE)
        self._data_generators = [*SamplerState(tuple(sources["generators"]), None).generators().values()]
        self._is_indexed = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
        self._indices: _SkippableIndices | None = None
        is_plain = getattr(type(loader), "__iter__", None) is DataLoader.__iter__
        follows_indices = getattr(loader, "follows_indices", is_plain)
        if self._is_indexed and follows_indices and loader.batch_sampler is not None:
            self._indices = _SkippableIndices(loader.batch_sampler)
        self._num_passes = 0
        self._num_batches = 0
        self._is_over = True
        self._marks: dict[str, Any] = {}  # the states before iter(), the first batch and the latest batch
        self._resumed_pass: Iterator[Any] | None = None
        self._data_at_start = self._fingerprints_of_data()
        self.difference: tuple[str, str] | None = None

    def _fingerprints_of_data(self) -> dict[str, int]:
        """Only of a loader that can skip to its position, whatever its data set has become since its first batch."""
        if self._indices is None or self._has_workers:
            return {}
        return Fingerprints({"dataset": self.loader.dataset, "collate": self.loader.collate_fn}).digests

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        if self._resumed_pass is not None:
            batches, self._resumed_pass = self._resumed_pass, None
            return batches
        self._num_passes += 1
        self._num_batches = 0
        self._is_over = False
        self._marks = {"iter": self._mark()}
        return self._counted(sheltered_iter(self.loader))

    def skip_pass(self) -> None:
        """Let the next `iter()` give nothing, and start no workers."""
        self._resumed_pass = iter(())

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        while True:
            if not self._num_batches:  # without workers, a sampler shuffles only now
                self._marks["first"] = self._mark()
            elif self.reads_ahead and not self._has_workers:
                of_data = [generator.get() for generator in self._data_generators]
                self._marks["latest"] = {"generators": generator_states(), "of_data": of_data}
            if self.reads_ahead and self._is_stateful:
                self._marks["loader"] = deepcopy(self.loader.state_dict())
            try:
                batch = next(batches)
            except StopIteration:
                self._is_over = True
                return
            if not self._num_batches:
                self._marks["digest"] = digest_of_batch(batch)
            self._num_batches += 1
            yield batch

    def _mark(self) -> dict[str, Any]:
        return {"generators": generator_states(), "sampler": self._sampler.snapshot()}

    def _go_to(self, mark: Mapping[str, Any]) -> None:
        set_generator_states(mark["generators"])
        for generator, state in zip(self._data_generators, mark.get("of_data", ()), strict=False):
            generator.set(state)
        if "sampler" in mark:
            self._sampler.load(mark["sampler"])

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the present pass."""
        marks = {**self._marks, "now": self._mark()}
        if self._is_stateful and (self._is_over or not self.reads_ahead):
            marks["loader"] = self.loader.state_dict()
        return {"passes": self._num_passes, "batches": self._num_batches, "is_over": self._is_over, "marks": marks}

    def resume(self, state: Mapping[str, Any], *, in_pass: bool = True) -> None:
        """Go to a saved position. The next `iter()` gives the rest of that pass, or a new pass if not `in_pass`.

        Raises SettingsError if the loader ends before that position.
        """
        self._num_passes = state["passes"]
        self._num_batches = state["batches"]
        self._is_over = state["is_over"] or not in_pass
        self._marks = dict(state["marks"])
        rest: Iterator[Any] = iter(())
        with generators_kept():
            if "loader" in self._marks:
                self.loader.load_state_dict(self._marks["loader"])
                if not state["is_over"]:  # also if the pass was left, or the next one would continue it
                    rest = self._counted(sheltered_iter(self.loader))
            else:
                self._start_persistent_workers()
                if not self._is_over:
                    rest = self._read_again()
                self._go_to(self._marks["now"])
        self._resumed_pass = rest if in_pass else None

    def _start_persistent_workers(self) -> None:
        """Only the pass that starts them draws a seed, so a later pass must find them running."""
        earlier_passes = self._num_passes if self._is_over else self._num_passes - 1
        if self._keeps_workers and earlier_passes:
            self._go_to(self._marks["now"])  # or each launch would repeat the augmentation of the first epoch
            self._skippable_iter()
            # Nothing resets the generators of running workers, so if they draw, a batch differs when it is read twice.
            digests = set()
            for _ in range(2):
                self._go_to(self._marks["now"])
                digests.add(digest_of_batch(next(self._skippable_iter(), None)))
            if len(digests) > 1:
                self.difference = _OF_WORKERS

    def _read_again(self) -> Iterator[Any]:
        self._go_to(self._marks["iter"])
        batches = self._skippable_iter()
        if not self._num_batches:
            return self._counted(batches)
        self._go_to(self._marks["first"])
        batch = self._next_again(batches)
        digest = digest_of_batch(batch)
        if digest != self._marks.get("digest", digest) and self._fingerprints_of_data() == self._data_at_start:
            self.difference = self.difference or _OF_BATCHES
        after_first = generator_states()
        has_latest = "latest" in self._marks and self._num_batches > 1
        num_left = self._num_batches - 1 - has_latest
        started = time.monotonic()
        while num_left and not self._may_skip(time.monotonic() - started):
            batch = self._next_again(batches)
            num_left -= 1
        if num_left and self._indices:
            num_left -= self._indices.skip_to(self._num_batches - self.reads_ahead)
        for _ in range(num_left):  # workers have been asked for these already
            batch = self._next_again(batches)
        if self._has_workers or not num_left:  # else the collator has drawn too
            self._check_draws(after_first, self._marks["latest" if has_latest else "now"]["generators"])
        if has_latest:
            self._go_to(self._marks["latest"])
            batch = self._next_again(batches)
        return chain([batch] if self.reads_ahead else [], self._counted(batches))

    def _skippable_iter(self) -> Iterator[Any]:
        if self._indices is None:
            return sheltered_iter(self.loader)
        vars(self.loader)["batch_sampler"] = self._indices  # a DataLoader refuses an assignment
        try:
            return sheltered_iter(self.loader)
        finally:
            vars(self.loader)["batch_sampler"] = self._indices.batch_sampler

    def _may_skip(self, seconds_read: float) -> bool:
        if self._indices is None:
            return False
        if not self._has_workers or (self._keeps_workers and self._num_passes > 1):
            return True
        if seconds_read < _MOST_SECONDS_TO_READ:
            return False
        self._note(
            f"after {seconds_read:.0f} s of reading used batches, the others are skipped: the order of samples is "
            "kept, but random numbers that workers draw in this epoch differ from an undisturbed run"
        )
        return True

    def _next_again(self, batches: Iterator[Any]) -> Any:
        try:
            return next(batches)
        except StopIteration:
            raise SettingsError(
                f"the checkpoint is at batch {self._num_batches} of a loader that now ends earlier: restore the data "
                "and the batch size, or start again in another run.dir"
            ) from None

    def _check_draws(self, before: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
        """Draws that alternated with those of the model cannot be repeated. Those for a used sample do not matter."""
        if self._is_indexed and not self._has_workers and self._indices is None:
            return
        for name, state in generator_states().items():
            if not same(state, before.get(name)) and not same(state, expected.get(name)):
                text = (
                    f"a sampler or stream shares the global generator of {name} with the training, so the rest of this "
                    "epoch may have other samples than an undisturbed run: give it a generator of its own"
                )
                self._note(warning("resume-shared-generator", text))


class _SkippableIndices:
    """Stands in for a batch sampler."""

    def __init__(self, batch_sampler: Any) -> None:
        self.batch_sampler = batch_sampler
        self._batches: Iterator[Any] = iter(())
        self._num_given = 0

    def __iter__(self) -> Iterator[Any]:
        self._batches = iter(self.batch_sampler)
        self._num_given = 0
        return self

    def __next__(self) -> Any:
        self._num_given += 1
        return next(self._batches)

    def skip_to(self, position: int) -> int:
        """Return the number of skipped batches."""
        return sum(1 for _ in islice(self._batches, max(position - self._num_given, 0)))


def _generators_in(part: Any, depth: int = 6) -> Iterator[Any]:
    """Yield the generators of a loader, its data sets and their transforms."""
    for name, value in getattr(part, "__dict__", {}).items():
        if isinstance(value, GENERATORS):
            yield value
        elif name in _DATA_PARTS and depth:
            is_several = name.endswith("s") and isinstance(value, list | tuple)
            for child in value if is_several else [value]:
                yield from _generators_in(child, depth - 1)


def sheltered_iter(loader: Iterable[Any]) -> Iterator[Any]:
    """Return `iter(loader)`, with workers that outlive a stop request: Slurm signals every process of a job."""
    if not (isinstance(loader, DataLoader) and loader.num_workers):
        return iter(loader)
    init_of_script = loader.worker_init_fn
    loader.worker_init_fn = partial(_start_worker, init_of_script)
    try:
        with signals_blocked_in_new_workers(loader, _STOP_SIGNALS):
            return iter(loader)
    finally:
        loader.worker_init_fn = init_of_script


def _start_worker(init_of_script: Callable[[int], None] | None, number: int) -> None:
    ignore_stop_requests(_STOP_SIGNALS)
    if init_of_script:
        init_of_script(number)
