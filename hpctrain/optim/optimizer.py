"""The base class of all optimizers: the loop over the parameters, the state, and the hooks around a step.

A subclass (sgd.py, adam.py, ...) implements one method, `_update`, by a formula with `out=` and its fused kernel.
"""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, Self, TypeVar

import numpy as np

from hpctrain.arrays.adjacent import joined
from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.arrays.library import library_of
from hpctrain.errors import CheckpointMismatchError, ModelError

Array = Any
"""A numpy.ndarray or cupy.ndarray. Gradients and state have the dtype of the parameter that they belong to."""
T = TypeVar("T")
StepHook = Callable[["Optimizer", tuple[Any, ...], dict[str, Any]], object]

# Number of elements processed at once: with their gradients and state they stay in a core's cache for all operations,
# while whole arrays would be read from memory each time.
_BLOCK = 32768
_BLOCK_OF_GPU = 2**22  # far more work than a launch costs


class ValueAndGradient(Protocol):
    """The part of a parameter that an optimizer uses. Both arrays are C-contiguous, and looked up in every step."""

    value: Array
    gradient: Array


@dataclass(frozen=True)
class RemovableHandle:
    """A registered hook, with the attributes of torch's class of this name.

    Attributes:
        hooks_dict_ref: returns the hooks, in the order in which they are called.
        id: the key of this hook.
    """

    hooks_dict_ref: Callable[[], OrderedDict[object, StepHook]]
    id: object

    def remove(self) -> None:
        """Remove the hook; a second call does nothing."""
        self.hooks_dict_ref().pop(self.id, None)


class _UpdateBlock(NamedTuple):
    """The 1-D views for one call of `Optimizer._update`."""

    lr_factor: float
    value: Array
    gradient: Array
    slots: list[Array]
    decayed: Array
    scratch: Array


class _Views(Generic[T]):
    """Views of arrays, which are made again only if an array has been replaced."""

    def __init__(self) -> None:
        self._key: object = None
        self._arrays: Sequence[Array] = ()  # while they exist, no other array gets one of the ids in the key
        self._views: list[T] = []

    def of(self, arrays: Sequence[Array], layout: object, make: Callable[[], Iterable[T]]) -> list[T]:
        """The result of `make`, which depends only on `layout` and on which `arrays` these are."""
        key = [*map(id, arrays)], layout
        if key != self._key:
            self._arrays, self._views = arrays, [*make()]
            # The flat form of any other array may be a copy.
            are_contiguous = all(hasattr(array, "flags") and array.flags.c_contiguous for array in arrays)
            self._key = key if are_contiguous else None
        return self._views


class Optimizer(ABC):
    """The base class of the optimizers in `hpctrain.optim`, and of your own optimizers for NumPy and CuPy.

    Your subclass names its `slots`, and implements `_update(self, value, gradient, slots, scratch, lr)`. It then works
    with shards and stages, and resumes on any number of ranks.

    `_update` gets arrays with one dimension: some weights, their gradient, a list with the array of each slot, and
    `scratch`, which is temporary memory. The arrays may hold a part of a parameter, or several parameters, and a step
    makes several calls. So the new value of a weight may depend only on that weight, on its gradient and its slots, on
    `lr`, on `self.num_steps` and on your options. Change `value` and the slots in place, and do not change `gradient`.

    Before the first step, `_update` is tried on made-up numbers. ModelError is raised if it uses norms or means, draws
    random numbers, keeps state outside its slots, or does not work in place. Do not override `step`.

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        weight_decay: this multiple of the weights is added to the gradient before `_update` gets it.

    Attributes:
        lr: the learning rate. For a schedule, assign a new value before each step.
        lr_factors: a dict with factors of `lr` for single parameters, by the name of the parameter.
        parameters: the (name, `Parameter`) pairs that the optimizer updates.
        num_steps: the number of steps that the optimizer has made. In `_update`, it includes the current step.
        slots: a class attribute with the names of the arrays of state for each parameter. The arrays begin as zeros.

    Example:
        class Signum(hpctrain.optim.Optimizer):
            slots = ("mean",)

            def _update(self, value, gradient, slots, scratch, lr):
                (mean,) = slots
                mean += 0.1 * (gradient - mean)
                value -= lr * np.sign(mean)

        layer = hpctrain.nn.Linear(np, 4, 2)
        optimizer = Signum(layer.named_parameters(), lr=0.01)
        optimizer.step()
    """

    slots: ClassVar[tuple[str, ...]] = ()  # names of the state arrays of each parameter, as torch calls them

    def __init__(
        self, parameters: Sequence[tuple[str, ValueAndGradient]], lr: float, weight_decay: float = 0.0
    ) -> None:
        self.lr = lr
        self.lr_factors: dict[str, float] = {}
        self.weight_decay = weight_decay  # this multiple of the value is added to the gradient
        # Gradients that are stored outside their parameter: 1-D, for the part that `step` updates.
        self.gradients: dict[str, Array] = {}
        self.num_steps = 0
        # Whether a step has used up the gradients, without `zero_grad` since. Only set if ranks share the work.
        self.are_used_up = False
        self._state: dict[str, Array] = {}
        self._pre_hooks: OrderedDict[object, StepHook] = OrderedDict()
        self._post_hooks: OrderedDict[object, StepHook] = OrderedDict()
        self._needs_check = not type(self)._update.__module__.startswith("hpctrain.")
        self.set_updated_parameters(parameters)

    def check_update(self) -> None:
        """Internal: raise ModelError if the `_update` of a user's class would depend on the ranks, or on a resume."""
        if not (self._needs_check and self.parameters):
            return
        from hpctrain.optim.update_trial import mistake_in_update

        if isinstance(self.slots, str) or len(self._state) != len(self.slots) * len(self.parameters):
            mistake = 'must have a tuple of different names as its class attribute slots, such as slots = ("mean",)'
        elif type(self).step is not Optimizer.step:
            mistake = (
                "overrides step(), where a rank may have only parts of the gradients, and whose state is not saved: "
                "use self.num_steps in _update as the count of steps, and distribute(..., clip_norm=...) to clip"
            )
        else:
            mistake = mistake_in_update(self, like=self.parameters[0][1].value)
        if mistake:
            raise ModelError(f"the optimizer {type(self).__name__} {mistake}")
        self._needs_check = False

    def set_updated_parameters(self, parameters: Sequence[tuple[str, ValueAndGradient]]) -> None:
        """Internal: update these parameters from now on, each as a whole.

        Args:
            parameters: pairs of a name and a parameter. A parameter that the optimizer already has keeps its state.
        """
        self.parameters = tuple(parameters)
        for _, parameter in parameters:  # a step writes into flat views, which a transposed array does not have
            if not parameter.value.flags.c_contiguous:
                parameter.value = parameter.value.copy(order="C")
        # The elements that `step` updates: all, unless other ranks update the rest. The state may be limited to these
        # elements (`move_state`).
        self.parts = {name: slice(0, int(parameter.value.size)) for name, parameter in parameters}
        values = {f"{name}.{slot}": parameter.value for name, parameter in parameters for slot in self.slots}
        self._state = {
            # untouched memory, so that pages are only used for the part that is kept
            key: self._state[key] if key in self._state else np.zeros(value.shape, value.dtype, like=value)
            for key, value in values.items()
        }
        self._scratch = _scratch([parameter.value for _, parameter in parameters])
        self.forget_views()

    def forget_views(self) -> None:
        """Internal: release the views that steps keep of the parameters, their gradients and the state."""
        self._blocks: _Views[_UpdateBlock] = _Views()
        self._joined_gradients: _Views[Sequence[Array]] = _Views()

    def __getstate__(self) -> dict[str, Any]:
        """A copy gets no views, because copied views would not belong to the copied arrays."""
        return {name: value for name, value in vars(self).items() if not isinstance(value, _Views)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.forget_views()

    def step(self) -> None:
        """Update all parameters in place from their gradients.

        After `distribute`, all ranks must call this.
        """
        if self._needs_check:
            self.check_update()
        for hook in tuple(self._pre_hooks.values()):
            hook(self, (), {})
        self.num_steps += 1
        self._update_all()
        for hook in tuple(self._post_hooks.values()):
            hook(self, (), {})

    def _update_all(self) -> None:
        self._update_parts(self.parameters)

    def _update_parts(self, parameters: Sequence[tuple[str, ValueAndGradient]]) -> None:
        """Update this rank's part of each."""
        arrays = [parameter.value for _, parameter in parameters]
        arrays += [self.gradients.get(name, parameter.gradient) for name, parameter in parameters]
        layout = [*self.parts.values(), *self.lr_factors.items()]
        blocks = self._blocks.of(arrays, layout, partial(self._cut_blocks, parameters))
        for lr_factor, value, gradient, slots, decayed, scratch in blocks:
            if self.weight_decay:
                _add_decay(gradient, value, self.weight_decay, decayed)
            self._update(value, decayed if self.weight_decay else gradient, slots, scratch, self.lr * lr_factor)

    def _cut_blocks(self, parameters: Sequence[tuple[str, ValueAndGradient]]) -> Iterator[_UpdateBlock]:
        """Parameters that follow each other in a bucket share blocks."""
        by_factor: dict[float, list[list[Array]]] = {}
        for name, parameter in parameters:
            by_factor.setdefault(float(self.lr_factors.get(name, 1.0)), []).append(self._own(name, parameter))
        for factor, parts in by_factor.items():
            for flat in joined(parts):
                scratch = self._scratch[flat[0].dtype]
                length = scratch.shape[1]
                for start in range(0, flat[0].size, length):
                    value, gradient, *slots = (array[start : start + length] for array in flat)
                    yield _UpdateBlock(factor, value, gradient, slots, *scratch[:, : value.size])

    def _lr_of(self, name: str) -> float:
        return self.lr * self.lr_factors.get(name, 1.0)

    def _own(self, name: str, parameter: ValueAndGradient) -> list[Array]:
        """Value, gradient and state of this rank's part of a parameter, as 1-D views."""
        state = [self._state[f"{name}.{slot}"] for slot in self.slots]
        arrays = (parameter.value, self.gradients.get(name, parameter.gradient), *state)
        return [_of_part(array, self.parts[name]) for array in arrays]

    @abstractmethod
    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        """Change 1-D `value` and `slots` in place, with the learning rate `lr`.

        `gradient` is not changed; `scratch`, of the same size, can be used as temporary memory.
        """

    def zero_grad(self) -> None:
        """Set the gradients of the parameters to 0. Call it before each batch, because a backward pass adds to them."""
        self.are_used_up = False
        own = [parameter.gradient for name, parameter in self.parameters if name not in self.gradients]
        for (gradient,) in self._joined_gradients.of(own, (), lambda: joined([[gradient] for gradient in own])):
            gradient[...] = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the optimizer, which a resumed run needs.

        After `distribute`, a rank may have only a part of the state. Use `hpctrain.state_dict` to get all of it.

        Returns:
            A dict with the number of steps under "step", and the arrays of each parameter under names such as
            "0.weight.exp_avg". The arrays are not copies, so the next step changes them.
        """
        return {"step": self.num_steps, **self._state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy a saved state into the optimizer.

        Args:
            state: a result of `state_dict`. Its arrays may be NumPy arrays also if the model uses CuPy.

        Raises CheckpointError, and changes nothing, if names, shapes or dtypes differ from those of this optimizer.
        """
        expected = {"step", *self._state}
        if state.keys() != expected:
            raise CheckpointMismatchError(
                f"the state does not fit the optimizer {type(self).__name__}: "
                f"missing {sorted(expected - state.keys())}, unknown {sorted(state.keys() - expected)}"
            )
        for key, array in self._state.items():
            found = state[key]
            if (found.shape, found.dtype) != (array.shape, array.dtype):
                raise CheckpointMismatchError(
                    f"the optimizer's state {key} is {found.dtype} {found.shape}, "
                    f"but must be {array.dtype} {array.shape}"
                )
        self.num_steps = int(state["step"])
        for key, array in self._state.items():
            if isinstance(state[key], np.ndarray):
                library_of(array).from_host(state[key], array)
            else:
                array[...] = state[key]

    def move_state(self, key: str, move: Callable[[Array], Array]) -> None:
        """Internal: move one array of the optimizer's state to other memory.

        Args:
            key: the name of the array in `state_dict`.
            move: gets the array, and returns an array with the same numbers and dtype. That array has the same shape,
                or it has one dimension and holds only the part that `step` updates.
        """
        self._state[key] = move(self._state[key])
        self.forget_views()

    def over(self, parameters: Sequence[tuple[str, ValueAndGradient]]) -> Self:
        """Internal: return an optimizer with the same class and options for other parameters.

        The new optimizer has its own state, and no hooks. It shares `lr_factors` with this optimizer.

        Args:
            parameters: pairs of a name and a parameter.
        """
        other = copy.copy(self)
        Optimizer.__init__(other, parameters, self.lr, self.weight_decay)
        other.lr_factors, other._needs_check = self.lr_factors, self._needs_check
        return other

    def register_step_pre_hook(self, hook: StepHook) -> RemovableHandle:
        """Register a function that is called before every step, as in torch.

        Args:
            hook: is called as `hook(optimizer, args, kwargs)`, with empty `args` and `kwargs`.

        Returns:
            A handle, whose method `remove()` removes the hook.
        """
        return _register(self._pre_hooks, hook)

    def register_step_post_hook(self, hook: StepHook) -> RemovableHandle:
        """Register a function that is called after every step, as in torch.

        Args:
            hook: is called as `hook(optimizer, args, kwargs)`, with empty `args` and `kwargs`.

        Returns:
            A handle, whose method `remove()` removes the hook.
        """
        return _register(self._post_hooks, hook)


@fused(Elementwise("add_decay", "T gradient, T value, T decay", "T decayed", "decayed = value * decay + gradient"))
def _add_decay(gradient: Array, value: Array, decay: float, decayed: Array) -> None:
    np.multiply(value, decay, out=decayed)
    decayed += gradient


def _of_part(array: Array, part: slice) -> Array:
    """1-D; if an array has only the part, all of it."""
    flat = array.reshape(-1)
    return flat if flat.size == part.stop - part.start else flat[part]


def _register(hooks: OrderedDict[object, StepHook], hook: StepHook) -> RemovableHandle:
    key = object()
    hooks[key] = hook
    return RemovableHandle(lambda: hooks, key)


def _scratch(values: Sequence[Array]) -> dict[Any, Array]:
    """Two rows of temporary memory for each dtype, as long as the block processed at once."""
    longest = {value.dtype: value for value in sorted(values, key=lambda value: int(value.size))}
    total = sum(int(value.size) for value in values)
    return {dtype: np.empty_like(value, shape=(2, _block_length(value, total))) for dtype, value in longest.items()}


def _block_length(longest: Array, total: int) -> int:
    return max(1, min(total, _BLOCK if isinstance(longest, np.ndarray) else _BLOCK_OF_GPU))
