"""`Probe`: the samples of a canary, and what it knows of the job. `NoiseProbe` needs no data."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.base.composing import idle
from hpctrain.data.batch import Batch
from hpctrain.errors import HpctrainError
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.train.canary.sketch import Sketches
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.task import Task

T = TypeVar("T")

MADE_UP, FIRST = "made-up", "first training"
MOST_SAMPLES = 4
GIVEN_TOLERANCE = 1e-3  # libraries decode and resize images with slightly other results
_OUTLIERS = 3  # some samples are this much wider, because an edit may only clip large values
_NUM_BYTES = 256  # the tokens of a built-in model of text


class NotComputedError(Exception):
    """All ranks raise it if one cannot read or compute the samples."""


class SkippedError(NotComputedError):
    """Nothing has failed, but the experiment could do harm, or would show nothing."""


@dataclass(frozen=True)
class ProbeSamples:
    """This rank's batch, and rank 0's sketches: of what the data have "given", and those of a `UserProbe`."""

    batch: Batch
    sketches: dict[str, Sketches]


class Probe:
    """What a canary needs to know of one kind of job. This base class has no samples, so it only notices edited files.

    Attributes:
        facts: what gives the outputs their meaning, by a name for messages. Each must stay the same.
        arguments: see `describe_arguments`. These and the next only explain a difference.
        origins: a checksum of each of the user's files, and the version of each library, by a name for messages.
        task: that of a user.
    """

    task: Task | None = None
    format = 2  # of the entries that it records

    def __init__(self, origins: dict[str, str], ranks: RankGroup = ALONE, why_skipped: str = "") -> None:
        self.facts: dict[str, Any] = {}
        self.arguments: dict[str, str] = {}
        self.origins, self.ranks, self._why_skipped = origins, ranks, why_skipped

    @idle
    def on_batch(self, batch: Batch) -> None:
        """This rank is about to train on it."""

    def choose(self, most: int) -> tuple[str, list[int]]:
        """Return the kind and the numbers of the samples."""
        return MADE_UP, [*range(min(most, MOST_SAMPLES))]

    def read(self, entry: Mapping[str, Any]) -> ProbeSamples:
        """Return the samples that an entry names. All ranks. Raises NotComputedError."""
        raise SkippedError(self._why_skipped)

    def prepared_otherwise(self, entry: Mapping[str, Any], samples: ProbeSamples, names: list[str]) -> list[str]:
        """Of the arrays that differ from a recorded entry, return those that are surely of its samples. All ranks."""
        return []

    def shaken(self, batch: Batch, size: float, draw: int) -> Batch:
        """Return the batch with relative errors of about this size in its real numbers, and other seeds."""
        inputs = batch.inputs
        if inputs.dtype.kind == "f":
            inputs = inputs * error_factors(inputs.shape, size, draw).astype(inputs.dtype)
        return replace(batch, inputs=inputs, epoch=draw)

    def compared(self, computed: SampleOutputs) -> Any:
        """Return the nest of arrays to compare."""
        return computed.outputs

    def attributes(self) -> dict[str, float]:
        """Return the plain numbers that a user's task has now, by their names."""
        return {}

    def annealed(self) -> list[str]:
        """Return the names of the real `attributes` that have changed since the start."""
        return []

    def kept(self) -> AbstractContextManager[None]:
        """Context for passes, after which the program is as before. All ranks. Raises NotComputedError."""
        return unnoticed()


class NoiseProbe(Probe):
    """Checkpoints record how the section `data` is read, so only the model can change. Noise tests it without data."""

    def __init__(
        self,
        shape: tuple[int, ...],
        preparation: Mapping[str, np.ndarray],
        domain: DomainPart = WHOLE,
        ranks: RankGroup = ALONE,
    ) -> None:
        """`shape`: of a sample as the model takes it."""
        super().__init__({}, ranks)
        self._shape = shape
        self._dtype = np.dtype(str(preparation["dtype"]))
        self._domain = domain
        self._range = 0, 1
        self._are_trees = self._dtype.kind != "f" and len(shape) == 2 and "takes_ids" not in preparation
        if "takes_ids" in preparation:
            self._range = 0, 2  # every table has the ids 0 and 1
        elif self._dtype.kind != "f":
            self._range = 1, _NUM_BYTES
        elif preparation["shift"].any():
            self._range = -2, 2

    def read(self, entry: Mapping[str, Any]) -> ProbeSamples:
        """The batch has no targets."""
        ids, random = entry["ids"], np.random.RandomState(0)
        samples = np.empty((len(ids), *self._shape), self._dtype)
        for sample in samples:
            sample[...] = random.uniform(*self._range, self._shape)
        if self._range[0] < 0:
            samples[1::2] *= _OUTLIERS
        if self._are_trees:  # their nodes name their parents
            samples[:, :, 1] = np.arange(self._shape[0]) // 2
        inputs, _ = self._domain.cut(samples, np.empty((len(ids), 0)))
        return ProbeSamples(Batch(inputs, None, np.array(ids), len(ids), 0, 0), {"given": {}})


@contextmanager
def unnoticed() -> Iterator[None]:
    """Context whose passes neither move the global generators nor count for metrics."""
    with generators_kept(), CountedSamples(count=False):
        yield


def agreed(ranks: RankGroup, work: Callable[[], T]) -> T:
    """Return this rank's result of `work`. All ranks; they all raise NotComputedError if it fails on one."""
    results, reason = [], ""
    try:
        results.append(work())
    except Exception as error:  # the user's code may raise anything
        reason = str(error) if isinstance(error, HpctrainError) else f"{type(error).__name__}: {error}"
    for first in filter(None, ranks.gather(reason)):
        raise NotComputedError(f"{first:.300}")
    return results[0]


def error_factors(shape: tuple[int, ...], size: float, draw: int) -> np.ndarray:
    """Factors just below 1, with which a probability stays one."""
    return 1 - np.random.RandomState(draw).uniform(0, 2 * size, shape)


def origins_of(module: Any, factory: str, task: object = None) -> dict[str, str]:
    """Return `Probe.origins` for a module, the setting `model.factory`, and a task."""
    libraries = {"torch", "transformers", "peft"} & sys.modules.keys()
    origins = {name: str(sys.modules[name].__version__) for name in sorted(libraries)}
    names = {kind.__module__ for kind in (*type(task).__mro__, *map(type, module.modules()))}
    code = CodeRecord()
    code.add_modules({*names, factory.partition(":")[0]})
    for name, (of_bytes, _) in sorted(code.checksums.items()):
        origins[Path(code.paths[name]).name] = f"{of_bytes:x}"
    return origins
