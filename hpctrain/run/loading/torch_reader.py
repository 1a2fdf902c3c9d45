"""Reads batches of a user's data set with the workers of torch's DataLoader."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from traceback import walk_tb
from typing import Any

import torch
from torch.utils.data import DataLoader, Subset, default_collate

from hpctrain.errors import DataError, SettingsError
from hpctrain.resilience.stop_request import SIGNALS
from hpctrain.run.loading.inherited_files import reopen_inherited_files
from hpctrain.run.loading.local_reader import OPTIONS, Collate, LocalReader, RequestedBatches, SampleRequest
from hpctrain.run.loading.torch_tensor_batches import TensorBatches, is_plain_tensors
from hpctrain.run.loading.torch_worker_start import ignore_stop_requests, signals_blocked_in_new_workers, start_method
from hpctrain.torch_support import internals, patches

_WORKERS_NOT_STARTED = (
    'the workers of the loader could not start by "{}": {}: {}. Such a worker imports your script again, and gets a '
    "pickled copy of the data set, of collate_fn and worker_init_fn, and of your task if that has the method collate. "
    'To fork the workers instead, call multiprocessing.set_start_method("fork") at the top of your script'
)


class SampleReader(LocalReader):
    """Reads from a map-style data set, in this process or in workers. By default its batches are tensors."""

    def __init__(self, dataset: Any, collate: Collate | None, *, seed: int, rank: int, **options: Any) -> None:
        """`rank` is for messages. Raises SettingsError for `options` that are unknown or invalid."""
        super().__init__(dataset, collate or default_collate, seed=seed, rank=rank)
        if is_plain_tensors(dataset, self._batches.collate):
            self._batches = TensorBatches(dataset, default_collate, seed)
        self._requests = _Requests()
        self._seed = seed
        self._loader = data_loader(self._batches, options, self._requests)
        self._options, self._is_reading = options, False

    @property
    def forks_workers(self) -> bool:
        """Otherwise they get a pickled copy of the data set."""
        return start_method(self._loader) == "fork"

    def read(self, requests: Iterable[SampleRequest], worker_key: Sequence[int] = ()) -> Generator[list[Any]]:
        """See `LocalReader`."""
        if not self._loader.num_workers and not self._loader.pin_memory:
            yield from map(self.read_here, requests)
            return
        was_reading, self._is_reading = self._is_reading, True
        # Persistent workers serve one pass at a time.
        loader = data_loader(self._batches, self._options, requests) if was_reading else self._loader
        self._requests.current = requests
        try:
            with closing(items_of(loader, (self._seed, *worker_key))) as results:
                yield from map(self._checked, results)
        finally:
            self._is_reading = was_reading

    def restart_workers(self, **options: Any) -> None:
        """Between passes: end persistent workers. New ones get the data set as it is then, and these `options`."""
        self._options = {**self._options, **options}
        self._loader = data_loader(self._batches, self._options, self._requests)

    def end_workers(self) -> None:
        """When a run ends. If the garbage collector ended them, it would wait 5 seconds for each worker."""
        if self._loader.persistent_workers and not self._is_reading:
            self.restart_workers()


def in_whole_dataset(dataset: Any, index: Any) -> tuple[Any, Any]:
    """Return the data set behind any Subsets, such as those of `random_split`, and the index of a sample in it."""
    while type(dataset) is Subset:  # a subclass may count in its own way
        dataset, index = dataset.dataset, dataset.indices[index]
    return dataset, index


def data_loader(source: Any, options: Mapping[str, Any], sampler: Any = None) -> DataLoader[Any]:
    """One that yields the items of `source` as they are, and leaves torch's generator alone. Raises SettingsError.

    In its workers, `get_worker_info().dataset` is `source.dataset`.
    """
    if unknown := sorted(options.keys() - {*OPTIONS, "worker_init_fn"}):
        raise SettingsError(
            f"the loader chooses the samples of each rank itself, and has no argument {unknown[0]}: it takes shuffle, "
            f"sampler, batch_sampler, cost, drop_last, collate_fn, worker_init_fn, {', '.join(OPTIONS)}"
        )
    if options.get("num_workers"):
        internals.require(internals.WORKERS)
    given = {**options, "worker_init_fn": partial(_start_worker, options.get("worker_init_fn"))}
    try:
        return DataLoader(source, None, sampler=sampler, collate_fn=_same, generator=torch.Generator(), **given)
    except (ValueError, TypeError) as error:
        raise SettingsError(f"the loader's arguments are invalid: {error}") from None


def items_of(loader: DataLoader[Any], worker_key: tuple[int, ...]) -> Generator[Any]:
    """One pass of a `data_loader`. The seeds of its workers follow from `worker_key`. Raises DataError."""
    if not loader.num_workers:
        yield from loader
        return
    loader.generator = torch.Generator().manual_seed(hash(worker_key) % 2**63)
    try:
        with signals_blocked_in_new_workers(loader, SIGNALS):
            items = iter(loader)
    except Exception as error:
        if start_method(loader) == "fork" or not _is_from_start_of_process(error):
            raise
        raise DataError(_WORKERS_NOT_STARTED.format(start_method(loader), type(error).__name__, error)) from error
    yield from items


def _is_from_start_of_process(error: Exception) -> bool:
    """`iter(loader)` also runs the user's sampler, whose errors have nothing to do with workers."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
    return any(module.startswith("multiprocessing.popen_") for module in modules)


def _same(value: Any) -> Any:
    return value


def _start_worker(of_user: Callable[[int], None] | None, number: int) -> None:
    ignore_stop_requests(SIGNALS)
    info: Any = torch.utils.data.get_worker_info()
    values = {**{key: getattr(info, key) for key in ("id", "num_workers", "seed")}, "dataset": info.dataset.dataset}
    patches.set_worker_info(replace(info, **values) if hasattr(info, "__dataclass_fields__") else type(info)(**values))
    if isinstance(info.dataset, RequestedBatches):
        reopen_inherited_files()
    if of_user:
        of_user(number)


class _Requests:
    """The sampler of a DataLoader, which gets other requests in each pass."""

    current: Iterable[SampleRequest] = ()

    def __iter__(self) -> Iterator[SampleRequest]:
        return iter(self.current)
