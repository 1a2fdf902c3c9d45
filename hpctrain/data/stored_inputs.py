"""8-bit inputs stay bytes until their batch is on the device that computes it, and get the bits of `Transform` there.

As float32 they would take four times the memory of a node, and four times the traffic to a GPU.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from hpctrain.data.transform import Transform
from hpctrain.errors import DataError
from hpctrain.layout.blocks import blocks
from hpctrain.layout.slabs import DomainPart

Upload = Callable[[np.ndarray], Any]
"""Copies an array to a device."""
Cast = Callable[[Any, np.dtype], Any]
"""Returns an array of the device with a dtype, and with the same layout; the same array if it has that dtype."""
# In float64, a block of a large batch then takes about as much of the device's memory as the batch does as bytes.
_MOST_BLOCKS = 8
_LEAST_BLOCK_VALUES = 2**18


class ByteTransform:
    """A `Transform` for batches of 8-bit values.

    Attributes:
        dtype: of the result.
        is_cheap: whether one division in that dtype gives the same bits. Else a host needs float64, and takes several
            times as long as to gather prepared samples.
    """

    def __init__(self, transform: Transform, stored: np.dtype) -> None:
        self._transform, self._stored, self.dtype = transform, stored, transform.dtype
        self.is_cheap = transform.shift is None and _divides_exactly(transform, stored)
        self._on_device: list[Any] | None = None

    @classmethod
    def if_it_pays(cls, transform: Transform, stored: np.dtype, is_for_gpu: Callable[[], bool]) -> ByteTransform | None:
        """None if samples of this dtype are better prepared in advance."""
        if stored not in (np.uint8, np.int8) or transform.dtype.kind != "f" or transform.fill is not None:
            return None
        limits = np.iinfo(stored)
        try:
            for value in (limits.min, limits.max):
                transform(np.full((1, *transform.shape), value, stored))
        except DataError:  # a device would not report an overflow
            return None
        made = cls(transform, stored)
        return made if made.is_cheap or is_for_gpu() else None

    def part(self, domain: DomainPart) -> ByteTransform:
        """The same for what `domain.cut` leaves of the inputs."""
        if domain.size == 1 and not domain.features:
            return self
        transform, of_inputs = self._transform, replace(domain, gives_rows=False)

        def cut(values: Any) -> Any:
            whole = np.broadcast_to(values, (1, *transform.shape))
            return of_inputs.cut(whole, whole)[0][0]

        def cut_if_it_varies(values: Any) -> Any:
            height = (1, 1, *np.shape(values))[-1 - domain.width_axes]
            return cut(values) if height > 1 or (domain.features and np.ndim(values)) else values

        shape = cut(np.zeros((), self._stored)).shape
        part = Transform(shape, self.dtype, None, *map(cut_if_it_varies, (transform.shift, transform.divisor)))
        return ByteTransform(part, self._stored)

    def on_host(self, stored: np.ndarray, out: np.ndarray) -> None:
        """Write the inputs into `out`."""
        if self.is_cheap:
            np.divide(stored, self._transform.divisor or 1, out=out, dtype=self.dtype)
        else:
            out[...] = self._transform(stored)

    def on_device(self, stored: np.ndarray, upload: Upload, cast: Cast) -> Any:
        """The inputs as a new array of a device, which must always be the same."""
        exact = self.dtype if self.is_cheap else np.dtype(np.float64)
        if self._on_device is None:
            # Also a single number is uploaded: torch would multiply by the reciprocal of one in the host's memory.
            operands = self._transform.shift, self._transform.divisor
            self._on_device = [
                None if operand is None else upload(np.array(operand, exact, ndmin=1)) for operand in operands
            ]
        shift, divisor = self._on_device
        inputs = cast(upload(stored), self.dtype)  # which holds each byte exactly
        is_in_place = exact == self.dtype
        num_blocks = 1 if is_in_place else min(stored.size // _LEAST_BLOCK_VALUES + 1, _MOST_BLOCKS)
        for cut in blocks(len(stored), num_blocks):
            values = cast(inputs[cut], exact)
            if shift is not None:
                values -= shift
            if divisor is not None:
                values /= divisor
            if not is_in_place:
                inputs[cut] = values
            del values  # before the next block is made
        return inputs


@dataclass(frozen=True)
class StoredInputs:
    """The inputs of a batch for a GPU. `np.asarray` of it gives what the model gets."""

    stored: np.ndarray
    transform: ByteTransform

    @property
    def shape(self) -> tuple[int, ...]:
        """(n, *sample_shape)."""
        return self.stored.shape

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return self.stored.ndim

    def __getitem__(self, samples: slice) -> StoredInputs:
        return StoredInputs(self.stored[samples], self.transform)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        inputs = np.empty_like(self.stored, self.transform.dtype)
        self.transform.on_host(self.stored, inputs)
        return np.asarray(inputs, dtype)

    def on_device(self, upload: Upload, cast: Cast) -> Any:
        """See `ByteTransform`."""
        return self.transform.on_device(self.stored, upload, cast)


def _divides_exactly(transform: Transform, stored: np.dtype) -> bool:
    """Bytes have only 256 values, so all can be tried."""
    if isinstance(transform.divisor, np.ndarray) and transform.divisor.ndim:
        return False
    values, divisor = np.arange(256, dtype=np.uint8).view(stored), transform.divisor or 1
    with np.errstate(all="ignore"):
        quotients = np.divide(values, divisor, dtype=transform.dtype)
    return np.array_equal(quotients, replace(transform, shape=())(values))
