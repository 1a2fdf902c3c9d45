"""`Probe`: the samples of a canary. This one is for jobs with the section `data`, and is made up.

The reading of such data is recorded in each checkpoint, so only the model can change. Noise tests that without the
training data, which a later command may neither have nor want to read.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol
from zlib import crc32

import numpy as np

from hpctrain.data.batch import Batch
from hpctrain.layout.slabs import WHOLE, DomainPart

MADE_UP = "made-up"
_OUTLIERS = 3  # some samples are this much wider, because an edit may only clip large values
_NUM_BYTES = 256  # the tokens of a built-in model of text


class Probe(Protocol):
    """What a canary needs to know of one kind of job. No method communicates.

    Attributes:
        facts: what gives the outputs their meaning, by a name for messages. Each must stay the same.
        arguments: see `describe_arguments`. These and the next only explain a difference.
        origins: a checksum of each of the user's files, and the version of each library, by a name for messages.
        may_be_shuffled: whether the same number may mean another sample in the next process.
    """

    facts: dict[str, Any]
    arguments: dict[str, str]
    origins: dict[str, str]
    may_be_shuffled: bool

    def choose(self, most: int) -> tuple[str, list[int]]:
        """Return the kind and the numbers of the samples. Raises DataError if there are none."""

    def read(self, kind: str, ids: list[int], draw: int) -> Batch | None:
        """Return them as one batch; None if there are too few. `draw` seeds random transforms. Raises DataError."""

    def given(self, batch: Batch) -> Any:
        """The nest of arrays that the data have given; None if it does not depend on them."""

    def shaken(self, batch: Batch, size: float, draw: int) -> Batch:
        """The batch with relative errors of about this size in its real numbers, and other seeds for the model."""

    def compared(self, outputs: Any, targets: Any) -> Any:
        """The nest of arrays to compare, from the fields of `SampleOutputs`."""

    def attributes(self) -> dict[str, float]:
        """The plain numbers that a user's task has now, by their names."""

    def kept(self, draw: int) -> AbstractContextManager[object]:
        """Context after which the user's objects are as before. `draw` seeds their own generators."""


class NoiseProbe:
    """Implements `Probe`."""

    may_be_shuffled = False

    def __init__(
        self,
        shape: tuple[int, ...],
        preparation: Mapping[str, np.ndarray],
        factory: str,
        module: Any,
        domain: DomainPart = WHOLE,
    ) -> None:
        """`shape`: of a sample as the model takes it. `factory`: the setting of the section `model`."""
        self._shape = shape
        self._dtype = np.dtype(str(preparation["dtype"]))
        self._domain = domain
        self._of_factory = module if factory and hasattr(module, "register_forward_hook") else None
        self._range = 0, 1  # a model for raw data may take their logarithm, or use them as indices
        if self._dtype.kind != "f":
            self._range = 1, _NUM_BYTES
        elif preparation["shift"].any():
            self._range = -2, 2
        self.facts: dict[str, Any] = {}
        self.arguments: dict[str, str] = {}
        self.origins = origins_of([factory.partition(":")[0]], ["torch"]) if factory else {}

    def choose(self, most: int) -> tuple[str, list[int]]:
        """See `Probe`."""
        return MADE_UP, [*range(most)]

    def read(self, kind: str, ids: list[int], draw: int) -> Batch:
        """It has no targets."""
        random = np.random.RandomState(0)
        samples = np.empty((len(ids), *self._shape), self._dtype)
        for sample in samples:
            sample[...] = random.uniform(*self._range, self._shape)
        if self._range[0] < 0:
            samples[1::2] *= _OUTLIERS
        if self._dtype.kind != "f" and len(self._shape) == 2:  # trees, whose nodes name their parents
            samples[:, :, 1] = np.arange(self._shape[0]) // 2
        inputs, _ = self._domain.cut(samples, np.empty((len(ids), 0)))
        return Batch(inputs, None, np.array(ids), len(ids), 0, 0)

    def given(self, batch: Batch) -> None:
        """See `Probe`."""

    def shaken(self, batch: Batch, size: float, draw: int) -> Batch:
        """See `Probe`."""
        inputs = batch.inputs
        if inputs.dtype.kind == "f":
            inputs = inputs * error_factors(inputs.shape, size, draw).astype(inputs.dtype)
        return replace(batch, inputs=inputs, epoch=draw)

    def compared(self, outputs: Any, targets: Any) -> Any:
        """See `Probe`."""
        return outputs

    def attributes(self) -> dict[str, float]:
        """There is no task."""
        return {}

    def kept(self, draw: int) -> AbstractContextManager[object]:
        """Only the layers of a factory's model may have generators of the user."""
        if self._of_factory is None:
            return nullcontext()
        from hpctrain.train.canary.torch_user_state import generators_seeded, own_generators

        return generators_seeded(own_generators(self._of_factory.modules()), draw)


def error_factors(shape: tuple[int, ...], size: float, draw: int) -> np.ndarray:
    """Factors just below 1, with which a probability stays one."""
    return 1 - np.random.RandomState(draw).uniform(0, 2 * size, shape)


def origins_of(modules: Iterable[str], libraries: Iterable[str]) -> dict[str, str]:
    """Return `Probe.origins` for these imported modules, unless they are installed, and for these libraries."""
    origins = {name: str(sys.modules[name].__version__) for name in libraries if name in sys.modules}
    for name in sorted({*modules}):
        file = Path(getattr(sys.modules.get(name), "__file__", None) or "")
        if name.startswith("hpctrain.") or {"site-packages", "dist-packages"} & {*file.parts}:
            continue
        with suppress(OSError):
            origins[file.name] = f"{crc32(file.read_bytes()):x}"
    return origins
