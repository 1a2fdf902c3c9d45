"""Records the torch functions with which a loss is computed, to compute it for other samples without the user's code.

A replay has none of the side effects of `loss_fn`, such as counting. It does not see what Python computes: so the
recorder notes the factors that Python may have derived from the samples, as in `total / len(outputs)`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import ref

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.arrays.nest import arrays_in, map_arrays
from hpctrain.base.user_objects import constants_of
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import name_of
from hpctrain.torch_support.tracing.torch_pytree import is_tensor, tensors_in

_CONSTANTS = {type(None), bool, int, float, str}
_TO_PYTHON = {
    *("shape", "size", "len", "numel", "nelement"),
    *("item", "tolist", "numpy", "array", "float", "int", "index"),
}
_FACTORS = {
    *("mul", "rmul", "imul", "multiply", "div", "rdiv", "idiv", "divide", "truediv", "rtruediv", "itruediv"),
    *("true_divide", "tensor", "as_tensor", "scalar_tensor", "new_tensor"),
}
_TERMS = {"add", "radd", "iadd", "sub", "rsub", "isub", "subtract"}
_WITH_SIZES = {
    *("view", "reshape", "expand", "arange", "eye", "zeros", "ones", "full"),
    *("new_zeros", "new_ones", "new_full"),
}
_IN_PLACE = {"setitem", *(f"i{name}" for name in ("add", "sub", "mul", "div", "truediv", "pow", "and", "or", "xor"))}
# Their results are taken like outputs of the model: a replay has no graph, and would draw other numbers.
_NOT_REPEATED = {"grad", "rand", "randn", "randint", "rand_like", "randn_like", "randint_like", "bernoulli", "normal"}


@dataclass(slots=True)
class _Result:
    """The tensor with this `position` among the results of a call."""

    call: int
    position: int


_CONSTANT = _Result(-1, 0)


@dataclass(slots=True)
class _TorchCall:
    """A call of a function of torch, with `_Result`s for tensors of earlier calls. No `func`: one of the given tensors.

    Attributes:
        of_samples: whether the result depends on them.
        inputs: the numbers of the calls whose results it takes.
        after_reading: whether Python had read a size or a value of the samples before.
        derived: numbers among the arguments that may come from these.
    """

    func: Callable[..., Any] | None
    name: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    of_samples: bool
    inputs: Sequence[int] = ()
    after_reading: bool = False
    derived: Sequence[float] = ()


class LossRecorder(TorchFunctionMode):
    """Context of one call of a loss function.

    Attributes:
        given: the tensors with samples: outputs, targets, and others that the function has used, such as activations
            that a hook has kept.
    """

    def __init__(self, arguments: Any, num_samples: int) -> None:
        super().__init__()
        internals.require(internals.LOSS_CHECK)
        self.given: list[torch.Tensor] = []
        self._num_samples = num_samples
        self._calls: list[_TorchCall] = []
        self._results: dict[int, tuple[ref[torch.Tensor], _Result]] = {}  # by id; weak, so that memory is freed
        self._read: set[int] | None = None  # whole numbers that Python has read; None: it has read nothing
        for tensor in tensors_in(arguments):
            self._add_given(tensor)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch instead of `func`."""
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if not torch.compiler.is_compiling():
            self._record(func, args, kwargs, result)
        return result

    def _record(self, func: Any, args: Any, kwargs: Any, result: Any) -> None:
        full_name = name_of(func)
        name = full_name.strip("_")
        results = [*tensors_in(args[0] if name == "setitem" else result)]
        if not results and name not in _TO_PYTHON:
            return
        operands: list[Any] = []

        def known(tensor: torch.Tensor) -> Any:
            operands.append(self._known(tensor))
            return operands[-1]

        given = _each_operand(args, kwargs, known)
        earlier = [found.call for found in operands if type(found) is _Result]
        of_samples = any(self._calls[call].of_samples for call in earlier)
        if not results:
            if of_samples:
                self._read = {*(self._read or ()), *arrays_in(result if name != "tolist" else (), _is_count)}
            return
        if name in _NOT_REPEATED and all(tensor.shape[:1] == (self._num_samples,) for tensor in results):
            for tensor in results:
                self._add_given(tensor)
            return
        # What depends only on weights is not computed again: that might need other ranks.
        # And an empty tensor may be filled by compiled code.
        if "empty" in name or (operands and not earlier):
            for tensor in results:
                self._results[id(tensor)] = ref(tensor), _CONSTANT
            return
        derived = [*self._derived(name, args)] if self._read is not None else ()
        for position, tensor in enumerate(results):
            self._results[id(tensor)] = ref(tensor), _Result(len(self._calls), position)
        self._calls.append(
            _TorchCall(func, full_name, given[0], given[1], of_samples, earlier, self._read is not None, derived)
        )

    def _add_given(self, tensor: torch.Tensor) -> _Result:
        found = _Result(len(self._calls), 0)
        self._results[id(tensor)] = ref(tensor), found
        self._calls.append(_TorchCall(None, "", (len(self.given),), {}, of_samples=True))
        self.given.append(tensor)
        return found

    def _known(self, tensor: torch.Tensor) -> Any:
        """The call that has made a tensor; itself if it is a constant."""
        reference, found = self._results.get(id(tensor), (None, _CONSTANT))
        if reference is not None and reference() is tensor:
            return tensor if found is _CONSTANT else found
        is_activation = tensor.grad_fn is not None and tensor.shape[:1] == (self._num_samples,)
        return self._add_given(tensor) if is_activation else tensor

    def _derived(self, name: str, args: Sequence[Any]) -> Iterator[float]:
        """The factors and terms among the arguments that are not literals in the user's code."""
        kinds = (int, float) if name in _FACTORS else (float,) if name in _TERMS else ()
        numbers = [number for number in args if isinstance(number, kinds) and number]
        frame: Any = sys._getframe()
        while numbers and frame.f_back and frame.f_globals.get("__name__", "").startswith(("torch.", __name__)):
            frame = frame.f_back
        for number in numbers:
            is_literal = any(number is constant for constant in constants_of(frame.f_code))
            if isinstance(number, int) and any(number % count == 0 for count in self._read or ()):
                is_literal = internals.is_literal_operand(frame, number)
            if not is_literal:
                yield number

    def recording_of(self, loss: torch.Tensor) -> RecordedLoss:
        """The calls on which this result depends."""
        result = self._known(loss)
        needed = {result.call} if _is_result(result) else set()
        for number in range(max(needed, default=-1), -1, -1):
            if number in needed:
                needed.update(self._calls[number].inputs)
        return RecordedLoss({number: self._calls[number] for number in sorted(needed)}, result, self._num_samples)


class RecordedLoss:
    """The calls that have computed a loss.

    Attributes:
        used: numbers of the tensors in `LossRecorder.given` that it depends on.
    """

    def __init__(self, calls: Mapping[int, _TorchCall], result: Any, num_samples: int) -> None:
        self._calls, self._result, self._num_samples = calls, result, num_samples
        self.used = [call.args[0] for call in calls.values() if call.func is None]

    @property
    def functions(self) -> tuple[str, ...]:
        """Their names."""
        return tuple(call.name for call in self._calls.values())

    @property
    def signature(self) -> str:
        """The same for losses that make the same calls, with the same arguments except for tensors."""
        calls = self._calls.values()
        return repr([(call.name, call.inputs, _each_operand(call.args, call.kwargs, _position)) for call in calls])

    @property
    def unexplained(self) -> tuple[float, ...]:
        """Numbers that may depend on the samples in a way that a replay cannot follow."""
        numbers = (number for call in self._calls.values() for number in call.derived)
        return tuple(number for number in numbers if number != self._num_samples)

    def replay(self, given: Sequence[Any], num_samples: int) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """The loss for other tensors `given`, and all tensors on the way that depend on them.

        Sizes that are multiples of the number of samples change with it, and so does a factor that is this number.
        """
        results: dict[int, list[torch.Tensor]] = {}

        def value_of(found: _Result | torch.Tensor) -> torch.Tensor:
            return results[found.call][found.position] if isinstance(found, _Result) else _without_gathering(found)

        for number, call in self._calls.items():
            if call.func is None:
                results[number] = [given[call.args[0]]]
                continue
            args, kwargs = _each_operand(call.args, call.kwargs, value_of)
            args, name = self._resized(call, args, num_samples), call.name.strip("_")
            changes_first = call.name.endswith("_") > call.name.endswith("__") or name in _IN_PLACE
            if changes_first or kwargs.get("inplace"):  # it may be a tensor of the user
                args[0] = args[0].clone()
            result = call.func(*args, **{key: value for key, value in kwargs.items() if key != "out"})
            results[number] = [*tensors_in(args[0] if name == "setitem" else result)]
        of_samples = [tensor for number, made in results.items() if self._calls[number].of_samples for tensor in made]
        return value_of(self._result), of_samples

    def _resized(self, call: _TorchCall, args: Sequence[Any], num_samples: int) -> list[Any]:
        own = self._num_samples

        def scaled(number: Any) -> Any:
            return number // own * num_samples if _is_count(number) and not number % own else number

        if call.after_reading and call.name in _WITH_SIZES:
            at = int(is_tensor(args[0]))
            first = args[at]
            first = [scaled(first[0]), *first[1:]] if isinstance(first, Sequence) and first else scaled(first)
            return [*args[:at], first, *args[at + 1 :]]
        is_factor = own in call.derived
        return [num_samples if is_factor and isinstance(x, (int, float)) and x == own else x for x in args]


def _each_operand(
    args: Sequence[Any], kwargs: Mapping[str, Any], change: Callable[[Any], Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Arguments with other tensors or `_Result`s. Faster than `map_arrays` for the many that are constants."""
    return (
        [x if type(x) in _CONSTANTS else map_arrays(x, change, _is_operand) for x in args],
        {name: x if type(x) in _CONSTANTS else map_arrays(x, change, _is_operand) for name, x in kwargs.items()},
    )


def _position(operand: Any) -> int:
    return operand.position if type(operand) is _Result else -1


def _without_gathering(constant: torch.Tensor) -> torch.Tensor:
    """Other values for sharded weights, which only all replicas together can read. A sum is one for any weights."""
    if type(constant) in (torch.Tensor, torch.nn.Parameter):
        return constant
    from hpctrain.sharding.torch_sharded_tensor import ShardedTensor

    if not isinstance(constant, ShardedTensor):
        return constant
    return torch.linspace(0.1, 1, constant.numel(), dtype=constant.dtype, device=constant.device).view(constant.shape)


def _is_result(value: Any) -> bool:
    return type(value) is _Result


def _is_operand(value: Any) -> bool:
    return type(value) is _Result or is_tensor(value)


def _is_count(value: Any) -> bool:
    return type(value) is int and value > 0
