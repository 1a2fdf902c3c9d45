"""The user's function that `training.loss` names, in the form of the built-in losses of either library."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import prod
from typing import Any

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.arrays.library import package_of
from hpctrain.base.signatures import signature_of
from hpctrain.base.user_functions import find_function
from hpctrain.errors import ModelError


def find_loss(name: str, *, is_torch: bool) -> Callable[..., Any]:
    """The function "module:function". Raises ModelError if there is none that takes the arguments of this library."""
    function = find_function("training.loss", name)
    arguments = ("outputs", "targets") if is_torch else ("xp", "outputs", "targets")
    wanted = f"a function of ({', '.join(arguments)}) for {'torch' if is_torch else 'NumPy and CuPy'}"
    if isinstance(function, type):
        raise ModelError(f'training.loss "{name}" is a class, but must be {wanted}')
    try:
        signature = signature_of(function)
    except ValueError:  # some functions written in C have no signature
        return function
    try:
        signature.bind(*arguments)
    except TypeError:
        raise ModelError(f'training.loss "{name}" takes {signature}, but must be {wanted}') from None
    return function


class OwnArrayLoss:
    """The `function` of a `Loss` for NumPy and CuPy. The user's function has the form of `nn.mean_squared_error`."""

    def __init__(self, name: str, *, has_classes: bool) -> None:
        """Raises ModelError."""
        from hpctrain.model_parallel.forward_backward.nn_user_loss import NnUserLoss  # most jobs do not need it

        self._name, self._has_classes = name, has_classes
        self._function = find_loss(name, is_torch=False)
        self._checked = NnUserLoss(checks=True)

    def __call__(self, xp: Any, outputs: Any, targets: Any) -> Sequence[Any]:
        """Raises ModelError for a mean, and for a result of another form."""
        # Outputs (n,) would silently broadcast against targets (n, 1).
        given = outputs if self._has_classes else outputs.reshape(targets.shape)
        self._checked.use(partial(self._on_copies, xp))
        try:
            loss, gradient = self._checked(xp, given, targets)
        except ModelError as error:
            raise ModelError(f'training.loss "{self._name}": {error}') from None
        sums = [loss, gradient.reshape(outputs.shape)]
        if self._has_classes:
            sums.append(as_scalar((outputs.argmax(axis=-1) == targets).sum()) / prod(targets.shape[1:]))
        return sums

    def _on_copies(self, xp: Any, outputs: Any, targets: Any) -> Any:
        """Losses from courses often work in place, but the last layer and the metrics still need these arrays."""
        return self._function(xp, outputs.copy(), targets.copy())


class OwnTorchLoss:
    """The `function` of a `Loss` for torch. The user's function returns the loss of each sample."""

    def __init__(self, name: str, *, has_classes: bool) -> None:
        """Raises ModelError."""
        self._name, self._has_classes = name, has_classes
        self._function = find_loss(name, is_torch=True)

    def __call__(self, outputs: Any, targets: Any) -> Sequence[Any]:
        """Raises ModelError for a result of another form."""
        given = outputs if self._has_classes else outputs.reshape(targets.shape)
        losses = self._function(given.clone(), targets.clone())  # the metrics must not see changes in place
        wanted = f"but must return the loss of each sample, a tensor of shape ({len(targets)},)"
        if package_of(losses) != "torch":
            raise ModelError(f'training.loss "{self._name}" returns a {type(losses).__name__}, {wanted}')
        if losses.shape not in ((len(targets),), (len(targets), 1)):
            advice = "end it with .flatten(1).mean(1)" if losses.ndim > 1 else 'use reduction="none", and no mean()'
            raise ModelError(f'training.loss "{self._name}" returns the shape {(*losses.shape,)}, {wanted}: {advice}')
        if outputs.requires_grad and not losses.requires_grad:
            raise ModelError(
                f'training.loss "{self._name}" returns a tensor without a gradient, so nothing would be learned: '
                "compute it from the outputs with torch, without detach() or argmax()"
            )
        if not self._has_classes:
            return [losses.sum()]
        is_right = outputs.detach().argmax(-1) == targets
        return [losses.sum(), is_right.sum().double() / prod(targets.shape[1:])]
