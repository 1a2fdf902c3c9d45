"""Reads batches of a user's data set in this process, with random numbers that depend on the sample alone."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hpctrain.arrays.global_generators import seed_generator
from hpctrain.data.order import Indices
from hpctrain.errors import DataError, HpctrainError
from hpctrain.run.generator_states import NumpyState, is_same_state
from hpctrain.run.loading.stack_samples import stack_samples
from hpctrain.torch_support.loaded import from_torch

Collate = Callable[[list[Any]], Any]

OPTIONS = ("num_workers", "pin_memory", "prefetch_factor", "persistent_workers", "timeout", "multiprocessing_context")
"""The arguments of torch's DataLoader that are passed on, besides `worker_init_fn`."""

_COLLATE = -1  # in the key of a seed, before the first sample of the batch


@dataclass(slots=True)
class SampleRequest:
    """Samples to read.

    Attributes:
        parts: the numbers of the samples of each batch to make; only for a table may one be empty.
        epoch: the key of their random numbers.
        indices: what the data set is asked for, by these numbers; None: the numbers themselves.
    """

    parts: Sequence[Indices]
    epoch: int
    indices: Mapping[int, Any] | None = None


@dataclass(frozen=True)
class Failure:
    """An exception, as a worker can send it: the message for the user, and the traceback."""

    message: str
    trace: str

    @classmethod
    def of(cls, what: str, error: Exception) -> Failure:
        """`what` has raised it."""
        last = traceback.extract_tb(error.__traceback__)[-1]
        words = f"{error}" if isinstance(error, HpctrainError) else f"{type(error).__name__}: {error}"
        place = "" if isinstance(error, HpctrainError) else f" ({Path(last.filename).name}, line {last.lineno})"
        return cls(f"{what}: {words}{place}", "".join(traceback.format_exception(error)))

    def error(self, rank: int) -> DataError:
        """With the traceback as a note, which reaches the log."""
        error = DataError(f"rank {rank} cannot read {self.message}")
        error.add_note(self.trace)
        return error


class ReadWatcher:
    """Looks at the reading that a run does anyway. Each worker has a copy. This base class finds nothing."""

    def needs_samples(self, indices: Sequence[Any]) -> bool:
        """Whether this batch must be read sample by sample, even if the reader could index whole tensors."""
        return False

    def before_samples(self) -> None:
        """The samples of a batch are about to be read."""

    def after_samples(self, indices: Sequence[Any], samples: Any) -> Any:
        """Return a finding, or None. The samples are not collated yet."""


class LocalReader:
    """Reads from a map-style data set, without torch. `SampleReader` adds torch's workers.

    Attributes:
        needs_filler: whether a rank without samples reads one of another rank. A collate function needs a sample.
    """

    needs_filler = True

    def __init__(self, dataset: Any, collate: Collate | None, *, seed: int, rank: int) -> None:
        """`rank` is for messages."""
        self.dataset = dataset
        self._rank = rank
        self._batches = RequestedBatches(dataset, collate or stack_samples, seed)
        self._report: Callable[[Any], None] = lambda finding: None

    def read(self, requests: Iterable[SampleRequest], worker_key: Sequence[int] = ()) -> Generator[list[Any]]:
        """A batch for each part of each request. Raises DataError if a sample or the collate function raises.

        `worker_key` tells passes and replicas apart in the seeds of workers that start now. It must hold no secret,
        because the data set can read these seeds.
        """
        yield from map(self.read_here, requests)

    def end_workers(self) -> None:
        """The run ends. This class has no workers."""

    def watch(self, watcher: ReadWatcher, report: Callable[[Any], None]) -> None:
        """Before workers start. This process calls `report` with each finding of the `watcher`."""
        self._batches.watcher, self._report = watcher, report

    def leave_generators_alone(self) -> None:
        """For samples that draw nothing. Another thread would take the draws of a step for theirs, and undo them."""
        self._batches.draws = False

    def read_here(self, request: SampleRequest) -> list[Any]:
        """The same for one request, without workers."""
        return self._checked(self._batches[request])

    def _checked(self, answer: tuple[list[Any] | Failure, list[Any]]) -> list[Any]:
        result, findings = answer
        for finding in findings:
            self._report(finding)
        if isinstance(result, Failure):
            raise result.error(self._rank)
        return result


class KeyedGenerators:
    """Seeds the global generators for each sample. That takes longer than most samples, so only those that are used.

    The batch that shows a use is read again. Seeding all for a first sample would spare that, but would give a data set
    that only looks at `torch.initial_seed()` another sample after each resume.
    """

    def __init__(self, seed: int, *, uses_all: bool = False) -> None:
        self._seed = seed
        self._generators = {name: one for name, one in NumpyState().generators().items() if name != "cuda"}
        self.used: set[str] = {*self._generators} if uses_all else set()

    def seed(self, *key: int) -> None:
        """Before a sample."""
        for number, name in enumerate(self._generators):
            if name in self.used:
                seed_generator(name, hash((self._seed, number, *key)) % 2**63)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Context that adds to `used` the generators that have changed in it, and then restores all."""
        before = {name: generator.get() for name, generator in self._generators.items()}
        try:
            yield
        finally:
            for name, generator in self._generators.items():
                if name in self.used or not is_same_state(generator.get(), before[name]):
                    self.used.add(name)
                    generator.set(before[name])


class RequestedBatches:
    """A data set whose item is a whole `SampleRequest`."""

    def __init__(self, dataset: Any, collate: Collate, seed: int) -> None:
        self.dataset, self.collate, self._seed = dataset, collate, seed
        self._generators: KeyedGenerators | None = None
        self.draws = True
        self.watcher = ReadWatcher()

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_generators": None}  # a spawned worker has its own

    def __getitem__(self, request: SampleRequest) -> tuple[list[Any] | Failure, list[Any]]:
        findings: list[Any] = []
        generators = self._generators = self._generators or KeyedGenerators(self._seed)
        while True:  # again if a generator turns out to be used
            num_used = len(generators.used)
            with generators.watching() if self.draws else nullcontext():
                made = [self._batch(ids.tolist(), request, generators, findings) for ids in request.parts]
            if len(generators.used) == num_used:
                return next((batch for batch in made if isinstance(batch, Failure)), made), findings

    def _batch(self, ids: list[int], request: SampleRequest, generators: KeyedGenerators, findings: list[Any]) -> Any:
        indices = [request.indices[number] for number in ids] if request.indices else ids
        self.watcher.before_samples()
        samples = None if generators.used else self._at_once(indices)
        if samples is None:
            samples = []
            for number, index in zip(ids, indices, strict=True):
                generators.seed(request.epoch, number)
                try:
                    samples.append(self.dataset[index])
                except Exception as error:
                    name = f"sample {index} of the {type(self.dataset).__name__}"
                    if type(self.dataset) in from_torch("utils.data.Subset"):  # with privacy, indices may be a secret
                        name += f" (its indices[{index}] is the index in the whole data set)"
                    return Failure.of(name, error)
        if finding := self.watcher.after_samples(indices, samples):
            findings.append(finding)
        generators.seed(request.epoch, _COLLATE, ids[0])
        return collated(
            self.collate, samples, f"the samples {', '.join(map(str, indices[:4]))}{', ...' * (len(ids) > 4)}"
        )

    def _at_once(self, ids: list[int]) -> Any:
        """None if the data set cannot, or if it raises: single samples then show which one it was."""
        try:
            return self.dataset.__getitems__(ids)
        except Exception:
            return None


def collated(collate: Collate, samples: list[Any], what: str) -> Any:
    """The batch, or a `Failure`."""
    try:
        return collate(samples)
    except Exception as error:
        failure = Failure.of(f"a batch of {what}", error)
        if any(collate is default for default in (stack_samples, *from_torch("utils.data.default_collate"))):
            advice = "if samples differ in size, pass a collate function that pads them"
            return replace(failure, message=f"{failure.message}; {advice}")
        return failure
