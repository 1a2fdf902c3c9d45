"""`ShardedTensor`: a tensor subclass without memory, whose values are gathered for each operation that needs them.

It works in torch's dispatcher (`__torch_dispatch__`), below autograd and torch.func. So it sees every use of a weight:
by any module, by the loss, and by backward passes of any order, for which autograd has saved it.

    view: t(), detach(), data, p[0]     another ShardedTensor of the same weight; nothing is gathered
    read: addmm(), norm(), clone()      computes with the gathered values, and returns ordinary tensors
    write: clamp_(), copy_(), out=      changes the gathered values, and each rank keeps its part of them

torch.compile traces a read as the operator `hpctrain::gather`, so graphs need no breaks.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import cache, lru_cache
from itertools import count, islice
from traceback import walk_stack
from typing import Any, ClassVar, NamedTuple, Protocol
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch.utils.checkpoint import CheckpointPolicy

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_bypasses import watch_assignments
from hpctrain.torch_support.torch_part import TensorPart, plain

_SHAPE_ONLY = frozenset(
    {
        *("empty_like", "full_like", "ones_like", "rand_like", "randint_like", "randn_like", "zeros_like"),
        *("new_empty", "new_empty_strided", "new_full", "new_ones", "new_zeros", "_new_zeros_with_same_feature_meta"),
        *("is_same_size", "_has_same_storage_numel", "is_pinned"),
    }
)


class WeightSource(Protocol):
    """Has the values of parameters, by their numbers."""

    def read(self, index: int) -> torch.Tensor:
        """All elements of a parameter: 1-D, in the order of memory. All ranks."""

    def read_lasting(self, index: int) -> torch.Tensor:
        """Like `read`, in memory that stays until the next step, even without a reference. All ranks."""

    def write(self, index: int, values: torch.Tensor) -> None:
        """Keep the changes that were made to these results of `read`. All ranks."""


class WholeWeight:
    """Implements `WeightSource` by ordinary memory."""

    def __init__(self, values: torch.Tensor) -> None:
        self._values = values

    def read(self, index: int) -> torch.Tensor:
        """That memory."""
        return self._values.as_strided((self._values.numel(),), (1,))

    read_lasting = read

    def write(self, index: int, values: torch.Tensor) -> None:
        """Does nothing: the changes are there."""


class ShardedWeight:
    """What a parameter and all its views have in common.

    Attributes:
        key: identifies it in compiled code. As an input of the graph, it lets equal blocks share their code.
    """

    _numbers = count()
    by_number: ClassVar[WeakValueDictionary[int, ShardedWeight]] = WeakValueDictionary()

    def __init__(self, source: WeightSource, index: int, name: str) -> None:
        self.source, self.index, self.name = source, index, name
        number = next(self._numbers)
        self.by_number[number] = self
        with torch.inference_mode(False):
            self.key = torch.tensor(number, device="cpu")


class _View(NamedTuple):
    """Which elements of a parameter a tensor shows."""

    size: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    dtype: torch.dtype
    device: torch.device
    weight_numel: int
    weight_dtype: torch.dtype

    def of(self, weights: torch.Tensor) -> torch.Tensor:
        """This view of the 1-D elements of the parameter."""
        if self.dtype != self.weight_dtype:
            weights = weights.view(self.dtype)
        return weights.as_strided(self.size, self.stride, weights.storage_offset() + self.offset)


class _Unflatten:
    """`__tensor_unflatten__` for torch.compile, hidden from `model.to()` and `register_parametrization`.

    These would replace parameters which have it, even if nothing changes. Others they keep.
    """

    def __get__(self, *_: Any) -> Callable[..., ShardedTensor]:
        hidden_from = internals.apply_code, internals.maybe_set_code
        if any(frame.f_code in hidden_from for frame, _ in islice(walk_stack(sys._getframe()), 4)):
            raise AttributeError("__tensor_unflatten__")
        return _unflatten


def _unflatten(inner: Mapping[str, torch.Tensor], context: tuple[_View, type[ShardedTensor]], *_: Any) -> ShardedTensor:
    key = inner["_sharded_key"]
    return _make(ShardedWeight.by_number[int(key)] if type(key) is torch.Tensor else None, key, *context)


class ShardedTensor(torch.Tensor):
    """A parameter, or a view of one, of which each rank stores a part."""

    _sharded_weight: ShardedWeight | None  # None while torch.compile traces
    _sharded_key: torch.Tensor
    _sharded_view: _View
    _sharded_is_parameter = False

    # As for a Parameter, torch skips this method and goes on to `__torch_dispatch__`.
    __torch_function__ = torch.nn.Parameter.__torch_function__

    @classmethod
    @eager
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Sequence[type], args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Called by torch for every operator that has such an argument."""
        with plain():
            return _handler_of(func)(func, args, kwargs or {})

    def __tensor_flatten__(self) -> tuple[list[str], tuple[_View, type[ShardedTensor]]]:
        return ["_sharded_key"], (self._sharded_view, type(self))

    __tensor_unflatten__ = _Unflatten()

    # torch implements the following without the dispatcher.

    @property
    def data(self) -> torch.Tensor:
        """A view that autograd does not know. Setting it copies the values; earlier views keep the old ones."""
        return torch.Tensor.data.__get__(self)  # type: ignore[attr-defined,no-any-return]

    @data.setter
    def data(self, values: torch.Tensor) -> None:
        if torch.overrides.has_torch_function_unary(self):  # a `TensorPart` is asked first
            torch.overrides.handle_torch_function(torch.Tensor.data.__set__, (self,), self, values)  # type: ignore[attr-defined]
            return
        _assign(self, values)

    def set_(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        """With a tensor, the same as setting `data`: torch's own version would discard the hooks of autograd's node."""
        if len(args) != 1 or kwargs or not isinstance(args[0], torch.Tensor):
            return super().set_(*args, **kwargs)
        self.data = args[0]
        return self

    def numpy(self, *, force: bool = False) -> np.ndarray:
        """The current values. They cannot be written, since the weights would not change with them."""
        array = self._readable().numpy(force=force)
        array.flags.writeable = False
        return array

    def tolist(self) -> Any:
        """The values as nested lists."""
        return self._readable().tolist()

    def __format__(self, spec: str) -> str:
        return format(self._readable(), spec)

    def __float__(self) -> float:  # for torch.tensor([p, q]), which turns the dispatch off
        return float(self._readable())

    def data_ptr(self) -> int:
        """The address of the gathered values, which kernels can read until the next step."""
        if torch.overrides.has_torch_function_unary(self):  # a `TensorPart` has another shape than these values
            return super().data_ptr()
        weight = self._sharded_weight
        if weight is None:
            return _values(self).data_ptr()
        return self._sharded_view.of(weight.source.read_lasting(weight.index)).data_ptr()

    const_data_ptr = data_ptr

    def __dlpack__(self, **options: Any) -> Any:
        return self.clone().__dlpack__(**options)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        copy = memo[id(self)] = self._ordinary()
        copy.__dict__ = deepcopy(copy.__dict__, memo)
        return copy

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._ordinary().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def _readable(self) -> torch.Tensor:
        """Its values without a graph; those of the whole if it is a `TensorPart`."""
        return self.detach().clone() if torch.overrides.has_torch_function_unary(self) else _values(self)

    def _ordinary(self) -> torch.Tensor:
        """A copy with its own memory, and the class and attributes that the user has given this tensor."""
        copy = torch.Tensor._make_subclass(unsharded_class(self), _values(self).clone(), self.requires_grad)
        copy.__dict__ = {name: value for name, value in self.__dict__.items() if not name.startswith("_sharded_")}
        return copy

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        """Without values, so that debuggers and tracebacks can show it on one rank."""
        view = self._sharded_view
        return f'ShardedTensor(of "{_name(self)}", shape={view.size}, dtype={view.dtype}; clone() has the values)'


def _assign(tensor: ShardedTensor, values: torch.Tensor) -> None:
    """`tensor.data = values`, as in `backup = p.data; p.data = average; ...; p.data = backup`."""
    weight, view = tensor._sharded_weight, tensor._sharded_view
    assert weight is not None
    if isinstance(values, ShardedTensor) and (values._sharded_weight, values._sharded_view) == (weight, view):
        return
    if (tuple(values.shape), values.dtype, values.device) != (view.size, view.dtype, view.device):
        raise ModelError(
            f'the weights "{weight.name}" are {view.dtype} {view.size} on {view.device}, and cannot become '
            f"{values.dtype} {tuple(values.shape)} on {values.device}: change shape, dtype and device before "
            "distribute(), or after hpctrain.close(model)"
        )
    values, source = values.detach().clone(), weight.source
    with torch.inference_mode(False):
        old = WholeWeight(source.read(weight.index).clone())
    if tensor._sharded_is_parameter:
        tensor.data.copy_(values)
        weight.source = old
        bind(tensor, ShardedWeight(source, weight.index, weight.name))
    else:
        bind(tensor, ShardedWeight(old, weight.index, weight.name))
        tensor.data.copy_(values)


def bind(tensor: ShardedTensor, weight: ShardedWeight) -> None:
    """From now on it shows this weight."""
    tensor._sharded_weight, tensor._sharded_key = weight, weight.key


def _name(tensor: ShardedTensor) -> str:
    return tensor._sharded_weight.name if tensor._sharded_weight else ""


def _make(
    weight: ShardedWeight | None, key: torch.Tensor, view: _View, kind: type[ShardedTensor] = ShardedTensor
) -> ShardedTensor:
    tensor: ShardedTensor = internals.make_wrapper_subclass(
        kind, view.size, view.stride, view.offset, dtype=view.dtype, device=view.device, storage_size=0
    )
    tensor._sharded_weight, tensor._sharded_key, tensor._sharded_view = weight, key, view
    return tensor


def _values(tensor: ShardedTensor) -> torch.Tensor:
    weight, view = tensor._sharded_weight, tensor._sharded_view
    if weight is not None:
        return view.of(weight.source.read(weight.index))
    # The tag of activation checkpointing: the compiled backward pass gathers again, instead of keeping the result.
    with patches.tagging_nodes(recompute=CheckpointPolicy.MUST_RECOMPUTE, ac_graph_id=2**30):
        key = tensor._sharded_key
        return view.of(torch.ops.hpctrain.gather(key, view.weight_numel, view.weight_dtype, view.device))


def _call(
    func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], replace: Callable[[ShardedTensor], torch.Tensor]
) -> Any:
    """Call an operator with other tensors in the place of sharded ones."""

    def replaced(value: Any) -> Any:
        if isinstance(value, ShardedTensor):
            return replace(value)
        return [*map(replaced, value)] if type(value) in (list, tuple) else value

    if not kwargs:
        return func(*map(replaced, args))
    return func(*map(replaced, args), **{name: replaced(value) for name, value in kwargs.items()})


@cache
def _handler_of(func: Any) -> Callable[[Any, tuple[Any, ...], Mapping[str, Any]], Any]:
    """What kind of operator it is, by its schema."""
    if func._opname in _SHAPE_ONLY:
        return _use_shape
    if torch.Tag.inplace_view in func.tags:
        return _refuse
    if func._schema.is_mutable:
        return _write
    if func.is_view:
        # Operators such as reshape() and to() are views only sometimes. They come whole in inference mode.
        is_composite = func.has_kernel_for_dispatch_key(torch.DispatchKey.CompositeImplicitAutograd)
        return _decompose if is_composite else _view
    return _read


def _read(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    return _call(func, args, kwargs, _values)


def _use_shape(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    def unfilled(tensor: ShardedTensor) -> torch.Tensor:
        view = tensor._sharded_view
        return view.of(torch.empty(view.weight_numel, dtype=view.weight_dtype, device=view.device))

    return _call(func, args, kwargs, unfilled)


def _decompose(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    return func.decompose(*args, **kwargs)


def _view(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    base, *others = args
    views = None
    # A compiled graph cannot return a sharded view that has a gradient.
    if isinstance(base, ShardedTensor) and (base._sharded_weight or func is torch.ops.aten.detach.default):
        options = tuple(tuple(value) if isinstance(value, list) else value for value in others)
        views = _views_by(func, base._sharded_view, options, tuple(kwargs.items()))
    if views is None:
        return _read(func, args, kwargs)
    if torch.is_inference_mode_enabled():  # a view of an ordinary tensor is not an inference tensor
        with torch.inference_mode(False):
            return _sharded_views(base, views)
    return _sharded_views(base, views)


def _sharded_views(base: ShardedTensor, views: _View | list[_View]) -> ShardedTensor | list[ShardedTensor]:
    if isinstance(views, _View):
        return _make(base._sharded_weight, base._sharded_key, views)
    return [_make(base._sharded_weight, base._sharded_key, view) for view in views]


@lru_cache(maxsize=4096)
def _views_by(
    func: Any, base: _View, args: tuple[Any, ...], kwargs: tuple[tuple[str, Any], ...]
) -> _View | list[_View] | None:
    """The results of a view operator; None if strides cannot describe them, as for conj()."""
    with internals.disable_current_modes():
        weights = torch.empty(base.weight_numel, dtype=base.weight_dtype, device="meta")
        found = func(base.of(weights), *args, **dict(kwargs))
    tensors = [found] if isinstance(found, torch.Tensor) else found
    if any(tensor.is_conj() or tensor.is_neg() for tensor in tensors):
        return None
    views = [
        base._replace(size=tuple(t.shape), stride=t.stride(), offset=int(t.storage_offset()), dtype=t.dtype)
        for t in tensors
    ]
    return views[0] if isinstance(found, torch.Tensor) else views


def _write(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    targets: list[Any] = []
    for place, argument in enumerate(func._schema.arguments):
        if argument.alias_info is not None and argument.alias_info.is_write:
            value = args[place] if place < len(args) else kwargs.get(argument.name)
            targets += value if isinstance(value, (list, tuple)) else [value]
    changed: dict[ShardedWeight, torch.Tensor] = {}
    for target in targets:
        if isinstance(target, ShardedTensor):
            if (weight := target._sharded_weight) is None:
                raise internals.UnsupportedOperator(func)  # torch.compile then leaves it out of the graph
            if weight not in changed:
                changed[weight] = weight.source.read(weight.index)
    originals: dict[int, torch.Tensor] = {}

    def values(tensor: ShardedTensor) -> torch.Tensor:
        if tensor._sharded_weight not in changed:
            return _values(tensor)
        found = tensor._sharded_view.of(changed[tensor._sharded_weight])
        originals[id(found)] = tensor
        return found

    results = _call(func, args, kwargs, values)
    for weight, weights in changed.items():
        weight.source.write(weight.index, weights)
    if isinstance(results, tuple):
        return tuple(originals.get(id(result), result) for result in results)
    return originals.get(id(results), results)


def _refuse(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    tensor = next(value for value in (*args, *kwargs.values()) if isinstance(value, ShardedTensor))
    raise ModelError(
        f'{func._opname}() would change the shape or the memory of the weights "{_name(tensor)}", of which each rank '
        'has a part with parallel.shard=parameters: use the function without "_", or copy_() for new values'
    )


def _gather(key: torch.Tensor, *_: Any) -> torch.Tensor:
    weight = ShardedWeight.by_number[int(key)]
    return weight.source.read(weight.index).clone()  # compiled code may use the memory for something else


def sharded_like(parameter: torch.Tensor, weight: ShardedWeight) -> ShardedTensor:
    """A sharded tensor for all elements of this parameter, which has no gaps in memory."""
    patches.define_gather(_gather, lambda key, numel, dtype, device: torch.empty(numel, dtype=dtype, device=device))
    watch_assignments(ShardedTensor, lambda tensor: f'the weights "{_name(tensor)}"')
    with plain():
        size, dtype = tuple(parameter.shape), parameter.dtype
        view = _View(size, parameter.stride(), 0, dtype, parameter.device, parameter.numel(), dtype)
    tensor = _make(weight, weight.key, view)
    tensor._sharded_is_parameter = True
    return tensor


def unmarked_class(tensor: torch.Tensor) -> type[torch.Tensor]:
    """Its class without the marks of `TensorPart`."""
    return tensor._own_class if isinstance(tensor, TensorPart) else type(tensor)


def unsharded_class(tensor: torch.Tensor) -> type[torch.Tensor]:
    """The class that a sharded tensor had before, such as Parameter: its last base class."""
    return unmarked_class(tensor).__bases__[-1]
