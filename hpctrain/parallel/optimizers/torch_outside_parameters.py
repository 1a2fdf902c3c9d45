"""For trials of a `step` that finds the model's parameters outside of `param_groups`, as in a global variable."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import CodeType, FunctionType
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.torch_support.reachable import is_of_library, reached_from, references
from hpctrain.torch_support.tracing.torch_pytree import each_tensor

OutsideView = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""Gets a parameter of the model and its small stand-in. Returns what such a `step` finds in place of the parameter."""


def reaches_any(roots: Sequence[Any], parameters: Sequence[torch.Tensor]) -> bool:
    """Return whether the code of these objects can find one of the parameters."""
    return not {*map(id, parameters)}.isdisjoint(map(id, reached_from(roots)))


def names_parameters_of(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the user's code of the optimizer can find the model, and has a name such as `parameters` in it.

    This only reads the code. Constructors and the methods of the model do not count.
    """
    attributes = [value for name, value in vars(optimizer).items() if callable(value) and name != "step"]
    roots = [type(optimizer), *attributes]  # a model is callable too
    if not reaches_any(roots, [*model.parameters()]):
        return False
    names = {"parameters", "named_parameters", *(name.rpartition(".")[2] for name, _ in model.named_parameters())}
    found = reached_from(roots, lambda value: () if issubclass(type(value), torch.nn.Module) else references(value))
    functions = [value for value in found if type(value) is FunctionType and not is_of_library(value)]
    return any(_has_any(function.__code__, names) for function in functions if function.__name__ != "__init__")


def _has_any(code: CodeType, names: set[str]) -> bool:
    inner = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return not names.isdisjoint(code.co_names) or any(_has_any(one, names) for one in inner)


def modules_reached_from(root: Any) -> list[torch.nn.Module]:
    """Return those that the code of this object can find, with their layers."""
    found = [value for value in reached_from([root]) if issubclass(type(value), torch.nn.Module)]
    return [*{id(layer): layer for module in found for layer in module.modules()}.values()]


def unrelated_copy(parameter: torch.Tensor, stand_in: torch.Tensor) -> torch.Tensor:
    """The step finds weights of the real shape, and what it writes into them is lost."""
    return parameter.detach().clone().requires_grad_(parameter.requires_grad)


def same_as_in_groups(parameter: torch.Tensor, stand_in: torch.Tensor) -> torch.Tensor:
    """The step finds what it updates, as in one process, in a stage, and with tensor parallelism."""
    return stand_in


def without_gradient(parameter: torch.Tensor, stand_in: torch.Tensor) -> torch.Tensor:
    """The step finds no gradient, as with sharded gradients."""
    return stand_in.detach().requires_grad_()


class OutsideParameters(TorchFunctionMode):
    """Context in which torch's functions get a `view` in place of each parameter, so that a trial changes no model.

    They get copies of the other tensors of `modules`, whose attributes are set back at the end.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        stand_ins: Sequence[torch.Tensor],
        view: OutsideView,
        modules: Sequence[torch.nn.Module],
    ) -> None:
        super().__init__()
        self._stand_ins = dict(zip(map(id, parameters), stand_ins, strict=True))
        self._view = view
        tables = [table for module in modules for table in (vars(module), module._buffers, module._parameters)]
        self._tables: list[tuple[dict[str, Any], dict[str, Any]]] = [(table, dict(table)) for table in tables]
        self._other_tensors = {id(value) for table in tables for value in table.values() if torch.is_tensor(value)}
        self._copies: dict[int, torch.Tensor] = {}

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]
        for table, before in self._tables:
            table.clear()
            table.update(before)

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        args, kwargs = each_tensor((args, kwargs or {}), self._replaced)
        return func(*args, **kwargs)

    def _replaced(self, tensor: torch.Tensor) -> torch.Tensor:
        if id(tensor) in self._stand_ins:
            return self._view(tensor, self._stand_ins[id(tensor)])
        if id(tensor) in self._other_tensors and id(tensor) not in self._copies:
            self._copies[id(tensor)] = tensor.detach().clone().requires_grad_(tensor.requires_grad)
        return self._copies.get(id(tensor), tensor)
