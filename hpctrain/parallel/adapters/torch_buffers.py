"""Buffers of a torch module, such as running means, which are the same on all ranks after each step.

Floating-point buffers get the mean over ranks; all others (counters, masks) get the value of rank 0. Unchanged buffers
are not sent. A buffer whose shape differs between ranks stays local.

Running means and variances of torch's normalisation layers change in every pass: `Statistics` sends them together with
the gradients, and `Buffers` only combines them outside of a step.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from zlib import crc32

import numpy as np
import torch

from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.torch_support.torch_layer_kinds import NormBase
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_snapshot import Stamp


class Buffers:
    """The buffers of one module, on all ranks of a group."""

    def __init__(
        self,
        model: torch.nn.Module,
        statistics: Statistics,
        group: Group,
        num_readers: int,
        *,
        must_be_alike: bool,
    ) -> None:
        """`num_readers`: number of ranks that get samples, the first of the group.

        `must_be_alike`: refuse a buffer that depends on the samples of a rank.
        """
        self._group = group
        self._num_readers = num_readers
        self._statistics = statistics
        self._must_be_alike = must_be_alike
        modules = [*model.named_modules()]
        self._own = [(name, module._buffers) for name, module in modules if not isinstance(module, NormBase)]
        self._of_norms = [(name, module._buffers) for name, module in modules if isinstance(module, NormBase)]
        self._registries = [buffers for _, buffers in self._own]  # a module may get its first buffer at any time
        self._stamps: dict[str, Stamp] = {}
        self.note_agreement()

    def note_agreement(self) -> None:
        """Record that all ranks have the same buffers now."""
        self._stamps = {name: Stamp.of(tensor) for name, tensor in named_buffers(self._own)}

    def changed(self) -> list[str]:
        """Names of the buffers that this rank has changed since then, except those of normalisation layers."""
        named, stamps = named_buffers(self._own), self._stamps
        return [name for name, tensor in named if name not in stamps or not stamps[name].fits(tensor)]

    @property
    def has_any(self) -> bool:
        """Whether a module has a buffer on this rank, other than those of normalisation layers."""
        return any(self._registries)

    def has_news(self) -> bool:
        """Whether this rank has anything for `combine`."""
        return bool(self.changed())

    def combine(self, *, any_news: bool) -> None:
        """Make changed buffers the same on all ranks, under `no_grad`. All ranks; raises ModelError on all of them."""
        if not any_news:
            return
        here = dict(named_buffers(self._own))
        differing = self._differing(here, self.changed())
        if differing and self._must_be_alike:
            names = [name for name, tensor in here.items() if any(tensor is other for other in differing)]
            raise ModelError(
                f'training.reproducible=true: the buffer "{names[0]}" depends on the samples of a rank, and so on '
                "the number of ranks: use a layer without such a buffer"
            )
        self._write(differing)
        self.note_agreement()

    @contextmanager
    def agreed(self, *, for_good: bool) -> Iterator[None]:
        """Context in which all ranks have the same buffers; afterwards each has its own again, unless `for_good`.

        All ranks.
        """
        here = dict(named_buffers([*self._own, *self._of_norms]))
        with torch.no_grad(), plain():
            tensors = self._differing(here, [*self.changed(), *dict(named_buffers(self._of_norms))])
            had = [] if for_good else [tensor.clone() for tensor in tensors]
            self._write(tensors)
        if for_good:
            self.note_agreement()
        try:
            yield
        finally:
            with torch.no_grad(), plain():
                for tensor, its in zip(tensors, had, strict=False):
                    tensor.copy_(its)
            self._statistics.note_agreement()  # the user may have loaded other values

    def _differing(self, here: Mapping[str, torch.Tensor], changed: Sequence[str]) -> list[torch.Tensor]:
        """The buffers that differ between ranks, in the same order on all of them."""
        kinds = {name: (tuple(its.shape), str(its.dtype)) for name, its in here.items()}
        sums = {name: crc32(_bytes(here[name]).data) for name in changed}
        gathered = self._group.comm.gather_objects((kinds, sums))
        return [
            here[name]
            for name, kind in gathered[0][0].items()
            if all(kinds.get(name) == kind for kinds, _ in gathered)
            and len({sums.get(name) for _, sums in gathered}) > 1
        ]

    def _write(self, tensors: Sequence[torch.Tensor]) -> None:
        self._average([tensor for tensor in tensors if tensor.is_floating_point()])
        for tensor in tensors:
            if not tensor.is_floating_point():
                values = _bytes(tensor)
                self._group.broadcast(values)
                tensor.copy_(torch.from_numpy(values).view(tensor.dtype).view(tensor.shape))

    def _average(self, tensors: Sequence[torch.Tensor]) -> None:
        """Averages in float64, where the sum of large numbers is finite."""
        if not tensors:
            return
        flat = torch.cat([tensor.detach().double().cpu().reshape(-1) for tensor in tensors]).numpy()
        if self._group.rank >= self._num_readers:
            flat[...] = 0  # it has never had a sample
        self._group.all_reduce(flat, Op.SUM, STABLE)
        means = torch.split(torch.from_numpy(flat / self._num_readers), [tensor.numel() for tensor in tensors])
        for tensor, mean in zip(tensors, means, strict=True):
            tensor.copy_(mean.view(tensor.shape))


def named_buffers(modules: Sequence[tuple[str, dict[str, torch.Tensor | None]]]) -> Iterator[tuple[str, torch.Tensor]]:
    """Like the method of a module, but without searching all modules again."""
    for prefix, buffers in modules:
        for name, tensor in buffers.items():
            if tensor is not None:
                yield f"{prefix}.{name}" if prefix else name, tensor


def _bytes(tensor: torch.Tensor) -> np.ndarray:
    """A copy."""
    copied: np.ndarray = tensor.detach().to("cpu", copy=True).contiguous().reshape(-1).view(torch.uint8).numpy()
    return copied


def statistics_of(model: torch.nn.Module) -> list[torch.Tensor]:
    """The running means and variances of its normalisation layers."""
    norms = (module for module in model.modules() if isinstance(module, NormBase))
    return [buffer for norm in norms for buffer in norm.buffers() if buffer.is_floating_point()]


class Statistics:
    """Running means and variances of normalisation layers, averaged over ranks after each step.

    The mean is over the ranks whose passes have changed them; the others had no samples.

    Attributes:
        buffers: the tensors concerned.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self.buffers = statistics_of(model)
        self.note_agreement()

    def note_agreement(self) -> None:
        """Passes continue from these numbers, which may have been loaded."""
        self._agreed = self._numbers()

    def _numbers(self) -> np.ndarray:
        with plain():
            return np.concatenate([np.empty(0), *(x.detach().double().cpu().reshape(-1).numpy() for x in self.buffers)])

    def notes(self, has_gradients: bool) -> np.ndarray:
        """Numbers to be summed over all ranks: the statistics, followed by 1; zeros if this rank had no samples.

        A rank without samples may still have gradients, from a pass made only for other ranks; that pass changes no
        statistics.
        """
        if not self.buffers:
            return np.zeros(1)
        numbers = self._numbers()
        has_samples = has_gradients and not np.array_equal(numbers, self._agreed)
        return np.append(numbers, 1.0) if has_samples else np.zeros(len(numbers) + 1)

    def take(self, total: np.ndarray) -> None:
        """Set the statistics to the mean, given the sums over ranks. Autograd does not see it."""
        if not total[-1]:
            return
        self._agreed = total[:-1] / total[-1]
        means = torch.split(torch.from_numpy(self._agreed), [its.numel() for its in self.buffers])
        for buffer, mean in zip(self.buffers, means, strict=True):
            mean.copy_(mean.to(buffer.dtype))  # rounded like the buffer, with which the next `notes` compare it
            buffer.data.copy_(mean.view(buffer.shape))  # the graph of the next pass may have saved it already
