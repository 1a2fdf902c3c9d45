"""Layers of which each rank of the domain axis computes some rows."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from hpctrain.nn.conv import Conv2d
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved


class DomainConv2d(Module):
    """A convolution whose output has the size of its input, with an odd `kernel_size`; weights are initially 0.

    Arrays are (n, channels, own rows, width). Each neighbour has at least `kernel_size // 2` rows.
    """

    def __init__(
        self,
        xp: ArrayModule,
        axis: DomainAxis,
        in_channels: int,
        out_channels: int,
        kernel_size: int,
        dtype: str = "float32",
        *,
        bias: bool = True,
    ) -> None:
        super().__init__()
        self._xp, self._axis, self._halo = xp, axis, kernel_size // 2
        self._conv = Conv2d(xp, in_channels, out_channels, kernel_size, padding=(0, self._halo), dtype=dtype, bias=bias)

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Between the rows of both neighbours, or zeros at the borders of the field."""
        samples, channels, rows, width = x.shape
        arriving = self._axis.swap_borders(x, self._halo)
        # In the memory order of the convolution.
        between = self._xp.zeros((channels, rows + 2 * self._halo, width, samples), x.dtype).transpose(3, 0, 1, 2)
        between[:, :, self._halo : rows + self._halo] = x
        before, after = arriving()
        if before is not None:
            between[:, :, : self._halo] = before
        if after is not None:
            between[:, :, rows + self._halo :] = after
        return self._conv._forward(between)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        between, kept = self._conv._backward_input(gradient, saved)
        if between is None:
            return None, kept
        # The gradients of received rows are sent back to the neighbours.
        before, after = self._axis.swap_borders(between, self._halo)()
        own = between[:, :, self._halo : -self._halo]
        if before is not None:
            own[:, :, : self._halo] += before
        if after is not None:
            own[:, :, own.shape[2] - self._halo :] += after
        return own, kept

    def _backward_weight(self, kept: Saved) -> None:
        self._conv._backward_weight(kept)

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The parameters of `Conv2d`, complete on each rank."""
        return self._conv.named_parameters()

    def skip_input_gradient(self) -> None:
        """Also skips sending it to neighbours."""
        super().skip_input_gradient()
        self._conv.skip_input_gradient()


class DomainFlatten(Module):
    """From some rows of all samples to a block of whole samples on each rank, with one row for each sample.

    `rows` are those of each rank.
    """

    def __init__(self, axis: DomainAxis, rows: Sequence[range]) -> None:
        super().__init__()
        self._axis, self._rows = axis, rows

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, channels, own rows, width) to (own samples, size)."""
        whole = self._axis.to_samples(x, self._rows)
        return whole.reshape(len(whole), prod(whole.shape[1:])), x.shape

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        samples, channels, _, width = saved
        whole = gradient.reshape(len(gradient), channels, self._rows[-1].stop, width)
        return self._axis.to_rows(whole, self._rows, samples), None
