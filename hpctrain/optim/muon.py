"""Muon: updates matrices by orthogonalised momentum, and all other parameters by AdamW.

Jordan et al. 2024, "Muon: an optimizer for hidden layers in neural networks": a gradient has few large singular values,
so a plain step changes a matrix in few directions; an orthogonalised step changes it equally in all. Steps are scaled
as in Liu et al. 2025, "Muon is scalable for LLM training", section 2.2, to the size of AdamW's, so one learning rate
and one weight decay serve both.

Unlike torch.optim.Muon this computes in the dtype of the weights, not in bfloat16: there the last bit of a gradient,
which depends on how ranks divide the work, can change a step by some thousandths.

One rank orthogonalises a divided matrix for all: on CPUs the products dominate, and each owner would repeat them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from math import sqrt

from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.optim.adam import AdamW
from hpctrain.optim.optimizer import Array, ValueAndGradient

_COEFFICIENTS = 3.4445, -4.7750, 2.0315
_ITERATIONS = 5
_SMALLEST_NORM = 1e-7
_SIZE_OF_ADAMW = 0.2  # approximate root mean square of AdamW's steps

OfMatrix = Callable[[Array], Array]
"""A function from a matrix to one of the same shape."""
OverMatrices = Callable[[OfMatrix, Mapping[str, Array]], Mapping[str, Array]]


def orthogonal(matrix: Array) -> Array:
    """About U V^T for U S V^T, scaled to a step of AdamW's size: for (rows, columns) of NumPy, CuPy or torch.

    Computed by the Newton-Schulz polynomial, only with matrix products: singular values become 0.7 to 1.2.
    """
    a, b, c = _COEFFICIENTS
    rows, columns = matrix.shape
    x = matrix if rows <= columns else matrix.T
    square = (x * x).sum()
    x = x / ((square**0.5).clip(_SMALLEST_NORM) if gpu_arrays_of(x) else max(sqrt(float(square)), _SMALLEST_NORM))
    for _ in range(_ITERATIONS):
        gram = x @ x.T
        x = a * x + (b * gram + c * (gram @ gram)) @ x
    return (x if rows <= columns else x.T) * (_SIZE_OF_ADAMW * sqrt(max(rows, columns)))


class Muon(AdamW):
    """The optimizer Muon, which updates matrices by their orthogonalised momentum, and other parameters by AdamW.

    The steps of the matrices are scaled to the size of AdamW's steps, so one learning rate and one weight decay serve
    all parameters. See Jordan et al. 2024, "Muon: an optimizer for hidden layers in neural networks".

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        momentum: for the matrices, the share of the old value in the running mean of the gradient.
        beta1, beta2, eps: for the other parameters, as in `AdamW`.
        weight_decay: each step first multiplies the weights by `1 - lr * weight_decay`.
        matrices: the names of the parameters that Muon updates. Each must have two dimensions.

    Example:
        from hpctrain import nn

        model = nn.Sequential([nn.Linear(np, 4, 8), nn.Tanh(np), nn.Linear(np, 8, 2)])
        optimizer = hpctrain.optim.Muon(model.named_parameters(), lr=0.01, matrices=["0.weight"])
    """

    def __init__(
        self,
        parameters: Sequence[tuple[str, ValueAndGradient]],
        lr: float,
        momentum: float = 0.9,
        beta1: float = 0.9,
        beta2: float = 0.999,
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        *,
        matrices: Collection[str],
    ) -> None:
        self._matrix_names = frozenset(matrices)
        super().__init__(parameters, lr, beta1, beta2, eps, weight_decay)
        self.momentum = momentum
        # Applies a function to whole matrices. It gets the 1-D part of each that this rank updates, by name, and
        # returns the same part of each result.
        self.over_matrices: OverMatrices = self.alone

    def set_updated_parameters(self, parameters: Sequence[tuple[str, ValueAndGradient]]) -> None:
        """Internal: update these parameters from now on, and note which of them are matrices.

        Args:
            parameters: pairs of a name and a parameter.
        """
        super().set_updated_parameters(parameters)
        self.matrices = {name: parameter.value.shape for name, parameter in parameters if name in self._matrix_names}

    def _update_all(self) -> None:
        named = dict(self.parameters)
        self._update_parts([(name, parameter) for name, parameter in self.parameters if name not in self.matrices])
        steps = {}
        for name in self.matrices:
            _, gradient, mean, _ = self._own(name, named[name])
            mean += (1 - self.momentum) * (gradient - mean)
            steps[name] = gradient + self.momentum * (mean - gradient)
        for name, step in self.over_matrices(orthogonal, steps).items():
            value, *_ = self._own(name, named[name])
            lr = self._lr_of(name)
            value *= 1 - lr * self.decoupled_weight_decay
            value -= lr * step

    def alone(self, function: OfMatrix, own: Mapping[str, Array]) -> Mapping[str, Array]:
        """Internal: apply a function to matrices that are whole on this rank, and return the flattened results.

        Args:
            function: maps a matrix to a matrix of the same shape.
            own: the flattened matrices, by name.
        """
        return {name: function(its.reshape(self.matrices[name])).reshape(-1) for name, its in own.items()}
