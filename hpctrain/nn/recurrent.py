"""Recurrent layers: the output at each position depends on its input and on the output at the previous position."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence

from hpctrain.arrays.long_sums import sum_over
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.wrong_shape import wrong_shape


class Recurrent(Module):
    """The base of `RNN` and `LSTM`: the loop over the positions of a sequence.

    Parameters have the names and shapes of torch's layers with one layer. The products with the inputs, and the
    gradients of all weights, are computed for all positions at once; only the rest is in the loop.
    """

    num_gates: int
    """Number of values computed for each output."""

    def __init__(self, xp: ArrayModule, in_features: int, width: int, dtype: str = "float32") -> None:
        super().__init__()
        self._xp, self._width, self._dtype = xp, width, dtype
        rows = self.num_gates * width
        self._of_input = Parameter.zeros(xp, (rows, in_features), dtype)
        self._of_hidden = Parameter.zeros(xp, (rows, width), dtype)
        self._biases = [Parameter.zeros(xp, (rows,), dtype) for _ in range(2)]  # one would be enough, but torch has two

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """Weights (num_gates * width, in_features) and (num_gates * width, width), and two biases."""
        names = "weight_ih_l0", "weight_hh_l0", "bias_ih_l0", "bias_hh_l0"
        return list(zip(names, (self._of_input, self._of_hidden, *self._biases), strict=True))

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """See the class."""
        in_features = self._of_input.value.shape[1]
        if x.ndim != 3 or not x.shape[1] or x.shape[2] != in_features:
            raise wrong_shape(self, x, "samples", "at least 1 position", in_features)
        samples, positions, _ = x.shape
        inputs = x.swapaxes(0, 1).reshape(positions * samples, in_features)
        sums = inputs @ self._of_input.value.T + (self._biases[0].value + self._biases[1].value)
        hidden = self._xp.zeros((samples, self._width), self._dtype)
        before, saved, state = [], [], self._xp.zeros((samples, self._width), self._dtype)
        for at_position in sums.reshape(positions, samples, len(self._of_input.value)):
            before.append(hidden)
            hidden, state, its = self._step(at_position + hidden @ self._of_hidden.value.T, state)
            saved.append(its)
        outputs = self._xp.stack([*before[1:], hidden])
        return outputs.swapaxes(0, 1), (inputs, before, saved)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        inputs, before, steps = saved
        samples, positions, _ = gradient.shape
        by_hidden = by_state = self._xp.zeros((samples, self._width), self._dtype)
        by_sums = []
        for position in reversed(range(positions)):
            its, by_state = self._step_back(gradient[:, position] + by_hidden, by_state, steps[position])
            by_hidden = its @ self._of_hidden.value
            by_sums.append(its)
        rows = self._xp.stack(by_sums[::-1]).reshape(positions * samples, len(self._of_input.value))
        kept = rows, inputs, before
        if not self.needs_input_gradient:
            return None, kept
        by_input = rows @ self._of_input.value
        return by_input.reshape(positions, samples, inputs.shape[1]).swapaxes(0, 1), kept

    def _backward_weight(self, kept: Saved) -> None:
        rows, inputs, before = kept
        self._of_input.gradient += rows.T @ inputs
        self._of_hidden.gradient += rows.T @ self._xp.stack(before).reshape(len(rows), self._width)
        for bias in self._biases:
            bias.gradient += sum_over(rows, (0,))

    @abstractmethod
    def _step(self, sums: Array, state: Array) -> tuple[Array, Array, Saved]:
        """From sums (n, num_gates * width) and the state (n, width) to the output, the next state, and for backward."""

    @abstractmethod
    def _step_back(self, by_hidden: Array, by_state: Array, saved: Saved) -> tuple[Array, Array]:
        """From gradients with respect to the output and the next state to those with respect to the sums and the
        state.
        """


class RNN(Recurrent):
    """A recurrent layer with tanh, like torch.nn.RNN with one layer and `batch_first=True`.

    It turns the shape (n, positions, in_features) into (n, positions, width), and begins each sequence with a state of
    zeros. The weights are 0 until you call `nn.initialize`.

    See Elman 1990, "Finding structure in time".

    Args:
        xp: the module `numpy` or `cupy`.
        in_features: the length of the input at each position.
        width: the length of the output at each position.
        dtype: the dtype of the weights, such as "float32" or "float64".
    """

    num_gates = 1

    def _step(self, sums: Array, state: Array) -> tuple[Array, Array, Saved]:
        hidden = self._xp.tanh(sums)
        return hidden, state, hidden

    def _step_back(self, by_hidden: Array, by_state: Array, saved: Saved) -> tuple[Array, Array]:
        return by_hidden * (1 - saved * saved), by_state


class LSTM(Recurrent):
    """A long short-term memory layer, like torch.nn.LSTM with one layer and `batch_first=True`.

    It turns the shape (n, positions, in_features) into (n, positions, width), and begins each sequence with a state of
    zeros. The weights are 0 until you call `nn.initialize`.

    See Hochreiter and Schmidhuber 1997, "Long short-term memory". The forget gate is from Gers et al. 2000, "Learning
    to forget".

    Args:
        xp: the module `numpy` or `cupy`.
        in_features: the length of the input at each position.
        width: the length of the output at each position.
        dtype: the dtype of the weights, such as "float32" or "float64".
    """

    num_gates = 4

    def _step(self, sums: Array, state: Array) -> tuple[Array, Array, Saved]:
        enter, keep, leave = (self._gate(sums, index) for index in (0, 1, 3))
        candidate = self._xp.tanh(sums[:, 2 * self._width : 3 * self._width])
        next_state = keep * state + enter * candidate
        shown = self._xp.tanh(next_state)
        return leave * shown, next_state, (enter, keep, candidate, leave, state, shown)

    def _gate(self, sums: Array, index: int) -> Array:
        """Between 0 and 1; see `Sigmoid`."""
        return self._xp.tanh(sums[:, index * self._width : (index + 1) * self._width] * 0.5) * 0.5 + 0.5

    def _step_back(self, by_hidden: Array, by_state: Array, saved: Saved) -> tuple[Array, Array]:
        enter, keep, candidate, leave, state, shown = saved
        by_state = by_state + by_hidden * leave * (1 - shown * shown)
        parts: Sequence[Array] = (
            by_state * candidate * (enter * (1 - enter)),
            by_state * state * (keep * (1 - keep)),
            by_state * enter * (1 - candidate * candidate),
            by_hidden * shown * (leave * (1 - leave)),
        )
        return self._xp.stack(parts).swapaxes(0, 1).reshape(len(state), 4 * self._width), by_state * keep
