"""`SplitTensor`: a weight of which each rank of the tensor axis has a part, and which behaves like the whole one.

By default a function gets the gathered weight, and each rank keeps its part of what the function changes. That is right
for any function. Where the same result needs no whole weight, ranks use their parts:

    p.data, p.detach(), p.to(...)        the same part
    p.clamp_(...), p.mul_(mask)          changes of single elements
    p.abs().sum(), (p - start).norm()    penalties, for which autograd would otherwise keep all whole weights
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.autograd.graph import get_gradient_edge

from hpctrain.layout.parts import Part
from hpctrain.model_parallel.parts.torch_user_hooks import shares_memory
from hpctrain.model_parallel.tensor.torch_cut import Cut
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.operations import ARITHMETIC, CONVERSIONS, unroll_foreach
from hpctrain.torch_support.torch_autograd import eager, is_transformed
from hpctrain.torch_support.torch_bypasses import watch_assignments, watch_constructors
from hpctrain.torch_support.torch_hook_owners import is_users
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain, typed, unmarked
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, is_tensor, tensors_in

_SHAPES = frozenset({"__len__", "nbytes", "nelement", "numel", "shape", "size", "stride"})
_CONVERSIONS = CONVERSIONS | {"contiguous", "data", "detach", "type", "type_as"}
_WITHOUT_VALUES = frozenset(
    {"detach_", "new", "new_empty", "new_full", "new_ones", "new_tensor", "new_zeros", "share_memory_"}
)
_OF_ELEMENTS = ARITHMETIC | {"idiv", "ipow", "log1p", "rdiv", "relu"}
_NORMS = frozenset({"norm", "linalg_vector_norm"})


class SplitTensor(TensorPart):
    """Its memory has this rank's part; its shape is that of the whole. All ranks of the axis must use it alike."""

    is_split = True
    _cut: Cut
    _label: str  # for messages, such as 'the weights "head.weight"'

    @classmethod
    def alias(cls, own: torch.Tensor, cut: Cut, label: str) -> torch.Tensor:
        """A new object for the memory and the graph of a plain part."""
        made = own.view_as(own)
        cls.mark(made, _cut=cut, _label=label)
        return made

    def same_part(self, values: torch.Tensor) -> torch.Tensor:
        return SplitTensor.alias(values, self._cut, self._label)

    @classmethod
    def mark_weight(cls, tensor: torch.Tensor, cut: Cut, name: str) -> None:
        """Make a parameter or buffer, which has this rank's part, a `SplitTensor`."""
        cls.mark(tensor, _cut=cut, _label=f'"{name}"')
        hooks = tensor._backward_hooks or {}
        for key, hook in hooks.items():
            if is_users(hook):
                hooks[key] = _GradientHook(hook, cut, f'the gradient of "{name}"')

    @classmethod
    def unmark_weight(cls, tensor: torch.Tensor) -> None:
        """Undo `mark_weight`."""
        cls.unmark(tensor, "_cut", "_label")
        hooks = tensor._backward_hooks or {}
        for key, hook in hooks.items():
            if isinstance(hook, _GradientHook):
                hooks[key] = hook.hook

    def refusal(self, operation: str) -> str:
        """For functions that would replace its memory."""
        return (
            f"{operation} would change the shape of {self._label}, of which each rank has a part: do this before "
            "hpctrain.distribute(), or after hpctrain.close(model)"
        )

    @eager
    def describe(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Shapes and gradients are those of the whole."""
        name, of_gradient = name_of(func), f"the gradient of {self._label}"
        if name == "data_ptr" and not isinstance(self, torch.nn.Parameter):
            # safetensors reads as many bytes from this address as the shape says
            whole = self.gathered(name).detach()
            earlier = vars(self).get("_gathered")  # whose address a kernel may still use
            self._gathered = whole if earlier is None else earlier.data.copy_(whole)
            return self._gathered.data_ptr()
        if name == "grad=" and args[1] is not None and not _is_foreign(args[1]) and not self._has_grad(args[1]):
            args = self, own_part(args[1], self._cut, of_gradient)
        elif name == "register_hook" and is_users(args[1]):
            args = self, _GradientHook(args[1], self._cut, of_gradient)
        with plain():
            if name in _SHAPES:
                args = self._unfilled("meta"), *args[1:]
            result = func(*args, **kwargs)
        return (
            SplitTensor.alias(result, self._cut, of_gradient)
            if name == "grad" and type(result) is torch.Tensor
            else result
        )

    @eager
    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """See the module."""
        name, is_first = name_of(func), bool(args) and args[0] is self
        if func in (torch.autograd.grad, torch.autograd.backward):
            return _differentiate(func, args, kwargs)
        if name.startswith("_foreach_") and name.endswith("_") and hasattr(torch.Tensor, name[len("_foreach_") :]):
            return unroll_foreach(func, args, kwargs, partial(_change_one, name[len("_foreach_") :]))
        if is_first and name == "data=":
            return self._assign(args[1])
        if is_first and name == "__deepcopy__":
            return self._copy(args[1])
        if is_first and name == "__reduce_ex__":
            return self._like(self.gathered("torch.save()").detach()).__reduce_ex__(args[1])  # type: ignore[no-untyped-call]
        if name == "__format__":
            return repr(self)
        if name in _WITHOUT_VALUES or name in _CONVERSIONS:
            with plain():
                result = func(*args, **kwargs)
            if is_first and name in _CONVERSIONS and is_tensor(result) and result is not self:
                SplitTensor.mark(result, _cut=self._cut, _label=self._label)
            return result
        if is_first and name.endswith("_like"):
            with plain():
                like = self._unfilled(self.device)
            return func(like, *args[1:], **kwargs)
        found = self._on_parts(name, func, args, kwargs)
        return _on_wholes(func, args, kwargs) if found is None else found

    def gathered(self, operation: str) -> torch.Tensor:
        """A whole copy, with its graph. All ranks."""
        return self._cut.gather(unmarked(self), f"{operation} of {self._label}")

    def _has_grad(self, gradient: torch.Tensor) -> bool:
        with plain():
            return self.grad is gradient

    def _unfilled(self, device: torch.device | str) -> torch.Tensor:
        return torch.empty(self._cut.whole_shape(self.shape), dtype=self.dtype, device=device)

    def _like(self, values: torch.Tensor) -> torch.Tensor:
        if isinstance(self, torch.nn.Parameter):
            return torch.nn.Parameter(values, self.requires_grad)
        return values.requires_grad_(self.requires_grad)

    def _copy(self, memo: dict[int, Any]) -> torch.Tensor:
        """Like the layers of a copied model, it has the same part."""
        copy = memo[id(self)] = self._like(unmarked(self).detach().clone())
        vars(copy).update(deepcopy({key: value for key, value in vars(self).items() if key[0] != "_"}, memo))
        SplitTensor.mark(copy, _cut=self._cut, _label=f"a copy of {self._label}")
        return copy

    def _assign(self, values: torch.Tensor) -> None:
        if values.shape != self.shape:
            self.refuse(f"assigning a tensor of shape {tuple(values.shape)} to .data")
        own = own_part(values.detach(), self._cut, self._label)
        with plain():
            self.data = own

    def _on_parts(self, name: str, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """The result without gathering; None if there is no such way."""
        cut, tensors = self._cut, [*tensors_in((args, kwargs))]
        if ("out" in kwargs and kwargs["out"] is not None) or is_transformed():
            return None
        if name in ("sum", "mean") or name in _NORMS:
            return self._reduce(name, func, args, kwargs) if len(tensors) == 1 else None
        if name.strip("_") not in _OF_ELEMENTS or not all(map(self._fits, tensors)):
            return None
        in_place = name.startswith("__i") or (not name.startswith("__") and name.endswith("_")) or kwargs.get("inplace")
        has_graph = torch.is_grad_enabled() and any(x.requires_grad for x in tensors)
        # Other results, such as copies and masks, are ordinary tensors, which one rank can use alone.
        if not (tensors[0] is self if in_place else has_graph):
            return None

        def own(x: torch.Tensor) -> torch.Tensor:
            is_whole = not isinstance(x, SplitTensor) and x.dim() >= -cut.dim and x.shape[cut.dim] > 1
            return cut.take(x, name) if is_whole else x

        with plain():
            result = func(*each_tensor(args, own), **each_tensor(kwargs, own))
        if not in_place:
            SplitTensor.mark(result, _cut=cut, _label=self._label)
        return result

    def _fits(self, other: torch.Tensor) -> bool:
        """Whether each element of this part only meets elements of `other` that this rank has."""
        cut = self._cut
        if isinstance(other, TensorPart):
            return _has_cut(other, cut) and (other.shape == self.shape or not other.requires_grad)
        length = other.shape[cut.dim] if other.dim() >= -cut.dim else 1
        return length in (1, cut.part.length) and not (other.requires_grad and torch.is_grad_enabled())

    def _reduce(self, name: str, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """A sum of sums or a norm of norms, over all elements."""
        options = {key: value for key, value in kwargs.items() if value is not None and value is not False}
        order = [*args[1:], *options.values()]
        if not args or self.itemsize < 4 or not options.keys() <= {"p", "ord"}:
            return None
        if order not in ([[], [1], [2], ["fro"]] if name in _NORMS else [[]]):
            return None
        group, reduce = self._cut.group, torch.sum if name == "mean" else func
        of_ranks = Cut(-1, Part.of(group.size, group.size, group.rank), group)
        own = reduce(unmarked(self), *args[1:], **options)
        total = reduce(of_ranks.gather(own.reshape(1), f"{name} of {self._label}"), *args[1:], **options)
        return total / self.numel() if name == "mean" else total


class SplitView(TensorPart):
    """A view of a gathered `SplitTensor`, such as `p[0]` or `p.T`.

    Each use gathers again, and changes go back to the parts. So it remains a view of the weight, as in one process.
    """

    _viewed: tuple[SplitTensor, torch.Tensor]  # and the whole copy whose memory this has

    @eager
    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Any function."""
        name = name_of(func)
        if func in (torch.autograd.grad, torch.autograd.backward):
            return _differentiate(func, args, kwargs)
        if name in ("__deepcopy__", "__reduce_ex__"):
            return func(self.detach().clone().requires_grad_(self.requires_grad), *args[1:])
        if name == "data=" or name in _WITHOUT_VALUES:
            if name == "data=" and args[0] is self:
                SplitView.unmark(self, "_viewed")
                return func(*args)
            with plain():
                return func(*args, **kwargs)
        return _on_wholes(func, args, kwargs)

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        """With the values of its last use."""
        return repr(unmarked(self))


def close_bypasses() -> None:
    """Replace the functions of torch that would take the memory of a `SplitTensor` without asking its class."""
    watch_assignments(SplitTensor, lambda tensor: tensor._label)
    watch_constructors()
    patches.replace(patches.FUNC_ARGUMENTS, lambda original: partial(_wrap_whole_for_grad, original))


def _wrap_whole_for_grad(original: Any, value: Any, level: int) -> Any:
    """An argument of `torch.func.grad`, `vjp` or `jacrev`."""
    if isinstance(value, SplitTensor):
        with internals.current_interpreter().lower():
            value = value.gathered("torch.func")
    return original(value, level)


def own_part(value: torch.Tensor, cut: Cut, label: str) -> torch.Tensor:
    """This rank's part of a split or whole tensor, as a plain one."""
    return unmarked(value) if _has_cut(value, cut) else cut.take(whole_value(value), label)


def whole_value(value: torch.Tensor) -> torch.Tensor:
    """A plain tensor with all values. All ranks, if it is split."""
    return value.clone() if isinstance(value, SplitTensor | SplitView) else value


def _has_cut(tensor: torch.Tensor, cut: Cut) -> bool:
    return isinstance(tensor, SplitTensor) and tensor._cut == cut and not _is_foreign(tensor)


def _is_foreign(tensor: torch.Tensor) -> bool:
    """Whether it is a part of another kind, too."""
    return isinstance(tensor, TensorPart) and not {*tensor._marks} <= {SplitTensor, SplitView}


def _on_wholes(func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    """Call any function with whole tensors, and keep this rank's part of its changes."""
    name = name_of(func)
    given = {id(x): x for x in tensors_in((args, kwargs)) if isinstance(x, SplitTensor | SplitView)}
    wholes: dict[int, tuple[SplitTensor, torch.Tensor]] = {}  # by the same keys
    passed: dict[int, torch.Tensor] = {}
    has_graph = torch.is_grad_enabled()
    with torch.inference_mode(False), torch.set_grad_enabled(has_graph):  # inference tensors do not count changes
        for key, tensor in given.items():
            if isinstance(tensor, SplitTensor):
                passed[key] = tensor.gathered(name)
                wholes[key] = tensor, passed[key]
            else:
                split, whole = wholes[key] = tensor._viewed
                passed[key] = unmarked(tensor)
                if not is_transformed():
                    with torch.no_grad():
                        whole.data.copy_(split.gathered(name))
    versions = {key: tensor._version for key, tensor in passed.items()}
    nodes = {key: whole.grad_fn for key, (_, whole) in wholes.items()}
    args, kwargs = each_tensor((args, kwargs), lambda x: passed.get(id(x), x))
    result = func(*args, **kwargs)
    for key, (split, whole) in wholes.items():
        if passed[key]._version != versions[key] or name.endswith(("batch_norm", "instance_norm")):
            with torch.set_grad_enabled(whole.grad_fn is not nodes[key]):  # torch.nn.init has its own no_grad()
                _keep_changes(name, split, whole, given[key], passed[key])
    if isinstance(result, np.ndarray):
        result.flags.writeable = False  # the weights would not change with it
    originals = {id(tensor): given[key] for key, tensor in passed.items()}

    def returned(x: torch.Tensor) -> torch.Tensor:
        if id(x) in originals:
            return originals[id(x)]
        for viewed in wholes.values():
            if not isinstance(x, TensorPart) and shares_memory(x, viewed[1]):
                SplitView.mark(x, _viewed=viewed)
        return x

    return returned(result) if is_tensor(result) else each_tensor(result, returned) if _is_several(result) else result


def _is_several(result: Any) -> bool:
    return isinstance(result, tuple | list) and bool(result) and is_tensor(result[0])


def _keep_changes(
    name: str, split: SplitTensor, whole: torch.Tensor, given: torch.Tensor, changed: torch.Tensor
) -> None:
    """A function got `changed`, in the memory of `whole`, instead of `given`."""
    if changed.shape != given.shape or not shares_memory(changed, whole):
        split.refuse(f"{name}()")
    own = split._cut.take(whole, name)
    with plain():
        if given is split or given.requires_grad:
            split.copy_(own)
        else:  # such as `p[0].data`
            split.data.copy_(own.detach())


def _change_one(method: str, tensor: torch.Tensor, *others: Any, **kwargs: Any) -> None:
    """The method for a `_foreach_` function. Two of them take their factor only by name."""
    if method in ("addcdiv_", "addcmul_") and len(others) == 3:
        kwargs = {"value": others[2]}
        others = others[:2]
    getattr(tensor, method)(*others, **kwargs)


def _differentiate(func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    """`torch.autograd.grad` or `backward`, whose inputs are no values, but places in the graph."""
    outputs, *others = args
    is_grad, options = func is torch.autograd.grad, dict(kwargs)
    inputs = others.pop(0) if is_grad else options.pop("inputs", None)
    with torch.enable_grad():
        outputs, others, options = each_tensor((outputs, others, options), whole_value)
    with plain():
        edges = inputs and [get_gradient_edge(x) if isinstance(x, SplitTensor | SplitView) else x for x in inputs]
    if not is_grad:
        return func(outputs, *others, inputs=edges, **options)
    with_zeros = options.pop("materialize_grads", False)
    gradients = []
    for x, gradient in zip(inputs, func(outputs, edges, *others, **options), strict=True):
        if gradient is None and with_zeros:
            gradient = torch.zeros_like(x)
        elif gradient is not None and isinstance(x, SplitTensor):
            gradient = SplitTensor.alias(gradient, x._cut, f"the gradient of {x._label}")
        gradients.append(gradient)
    return tuple(gradients)


class _GradientHook:
    """Shows a hook of the user the whole gradient."""

    def __init__(self, hook: Callable[[torch.Tensor], Any], cut: Cut, label: str) -> None:
        self.hook, self._cut, self._label = hook, cut, label

    def __call__(self, gradient: torch.Tensor | None) -> torch.Tensor | None:
        if gradient is None:
            return None
        with typed():
            changed = self.hook(SplitTensor.alias(gradient, self._cut, self._label))
            return None if changed is None else own_part(changed, self._cut, self._label)
