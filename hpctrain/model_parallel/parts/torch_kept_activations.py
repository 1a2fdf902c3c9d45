"""Activations that a module keeps in attributes, lists or dicts: the loop never gets them as plain parts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.tracing.torch_kept_tensors import kept_in, replace_tensors, variables_of


class KeptActivations:
    """Replaces them at the end of each pass, and puts them back for the next one."""

    def __init__(self, modules: Iterable[torch.nn.Module]) -> None:
        self._modules = [*modules]
        self._own: Any = WeakIdKeyDictionary()  # by what is shown in its place
        self._old: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}  # own and shown, by the id of the first
        self._arguments: Any = None  # None outside of a pass

    def __deepcopy__(self, memo: dict[int, Any]) -> KeptActivations:
        """For a copy of the modules."""
        return KeptActivations(deepcopy(self._modules, memo))

    def _variables(self) -> Iterator[tuple[torch.nn.Module | None, str, Any]]:
        for module in self._modules:
            for name, value in variables_of(module):
                yield module, name, value
        yield None, "", self._arguments

    def _replace(self, change: Callable[[torch.Tensor], torch.Tensor]) -> None:
        for module, name, value in self._variables():
            new = replace_tensors(value, change)
            if new is not value and module is not None and vars(module).get(name) is value:
                vars(module)[name] = new

    @eager
    def begin_pass(self, arguments: Sequence[Any] = ()) -> None:
        """`arguments`: lists and dicts of the caller."""

        def put_back(shown: torch.Tensor) -> torch.Tensor:
            own: torch.Tensor = self._own.get(shown, shown)
            self._old.setdefault(id(own), (own, shown))
            return own

        self._arguments = arguments
        self._replace(put_back)

    @eager
    def new(self) -> list[tuple[torch.nn.Module | None, str, torch.Tensor]]:
        """The tensors of this pass, each with the first module and variable that has it; None for arguments."""
        found: dict[int, tuple[torch.nn.Module | None, str, torch.Tensor]] = {}
        for module, name, value in self._variables():
            for tensor in kept_in(value):
                if id(tensor) not in self._old:
                    found.setdefault(id(tensor), (module, name, tensor))
        return [*found.values()]

    @eager
    def end_pass(self, new: Mapping[int, torch.Tensor]) -> None:
        """`new`: what the loop sees of `new` tensors, by their ids. Others look as before the pass."""
        shown = {key: seen for key, (own, seen) in self._old.items() if seen is not own} | dict(new)

        def show(own: torch.Tensor) -> torch.Tensor:
            if (seen := shown.get(id(own), own)) is not own:
                self._own[seen] = own
            return seen

        if shown:
            self._replace(show)
        self._old, self._arguments = {}, None
