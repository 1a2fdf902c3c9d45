"""The arguments with which a task was created, as short texts by which its run is known."""

from __future__ import annotations

import hashlib
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from functools import partial
from itertools import islice
from numbers import Number
from operator import attrgetter
from pathlib import PurePath
from types import CodeType, FunctionType
from typing import Any

import numpy as np

from hpctrain.arrays.excerpts import excerpt, spread
from hpctrain.base.signatures import signature_of
from hpctrain.base.user_objects import closure_of, loaded_constants, operators_of
from hpctrain.run.start.request import DATA, digest
from hpctrain.run_dir.identity import PYTHON

# An argument may be a whole data set, so only a part of it counts.
_MOST_ELEMENTS, _MOST_ENTRIES, _MOST_PARTS, _MOST_DEPTH = 4096, 256, 20_000, 5

_ReadLambda = Callable[[CodeType], tuple[Any, ...]]


def constructor_signature(kind: type) -> inspect.Signature:
    """Without `self`. `inspect.signature` of the class may be that of `Task.__new__`."""
    constructor = inspect.getattr_static(kind, "__init__")
    if constructor is object.__init__:
        return inspect.Signature()
    return signature_of(constructor.__get__(kind))


def inherited_signature(kind: type) -> inspect.Signature:
    """The arguments by name, with those of the base classes to which a constructor may pass its `**options`."""
    parameters: dict[str, inspect.Parameter] = {}
    for base in kind.__mro__:
        own = constructor_signature(base).parameters.values()
        for parameter in own:
            if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                parameters.setdefault(parameter.name, parameter.replace(kind=parameter.KEYWORD_ONLY))
        if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in own):
            break
    return inspect.Signature([*parameters.values()])


def describe_arguments(kind: type, arguments: Sequence[Any], options: Mapping[str, Any]) -> dict[str, str]:
    """By their names. Only numbers are readable, since a text may be a secret. Empty if they do not fit the class."""
    try:
        bound = constructor_signature(kind).bind(*arguments, **options)
    except (TypeError, ValueError):
        return {}
    bound.apply_defaults()
    values = dict(bound.arguments)
    for name, parameter in bound.signature.parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            values |= values.pop(name)
    return {name: _described(value) for name, value in values.items()}


def _described(value: Any) -> str:
    if value is None or isinstance(value, Number):
        return str(value)
    if isinstance(value, str | PurePath | Enum):
        return f"text {digest(str(value))}"

    def parts(read_lambda: _ReadLambda) -> list[object]:
        return [*islice(_parts(value, _MOST_DEPTH, read_lambda), _MOST_PARTS)]

    as_released = parts(attrgetter("co_consts"))
    if "<lambda>" not in as_released:
        return DATA + digest(as_released)
    # `co_consts` is the same for `x * 2` and `x + 2`, and from Python 3.14 also for `x[0] * 2` and `x[0] * 3`. Only the
    # last digest tells them apart. The first two are for runs of an earlier release, or of another version of Python.
    python = f"{PYTHON}{sys.version_info.major}.{sys.version_info.minor}"
    return f"{DATA}{digest(as_released)} {digest(parts(_literals))}{python} {digest(parts(_formula))}"


def _formula(code: CodeType) -> tuple[Any, ...]:
    """The operators and literals, also of the generator expressions and lambdas inside.

    The whole bytecode would not do: it depends on line breaks, and on which names the file imports.
    """
    entries: list[Any] = [code.co_names, str(operators_of(code))]
    for constant in loaded_constants(code):
        if isinstance(constant, CodeType):
            entries += _formula(constant)
        else:
            entries.append(constant)
    return tuple(entries)


def _literals(code: CodeType) -> tuple[Any, ...]:
    """The `co_consts` that Python 3.11 gives most lambdas, also on later Pythons."""
    if sys.version_info < (3, 14):
        return code.co_consts
    literals = [None]
    for constant in loaded_constants(code):
        literals += _without_slices(constant)
    return tuple({repr(literal): literal for literal in literals}.values())  # as keys, 1, 1.0 and True would be equal


def _without_slices(constant: Any) -> list[Any]:
    """Only from Python 3.14 is an index with slices, as in `x[:, 0]`, one constant."""
    if isinstance(constant, slice):
        return [constant.start, constant.stop, constant.step]
    if isinstance(constant, tuple) and any(isinstance(entry, slice) for entry in constant):
        return [literal for entry in constant for literal in _without_slices(entry)]
    return [constant]


def _parts(value: Any, depth: int, read_lambda: _ReadLambda) -> Iterator[object]:
    """What tells this value from others, and is the same in the next process."""
    torch = sys.modules.get("torch")
    if value is None or isinstance(value, Number | str | bytes | PurePath | Enum | range | slice):
        yield str(value)[:_MOST_ELEMENTS]
    elif inspect.isbuiltin(value) or inspect.isclass(value) or inspect.ismodule(value) or isinstance(value, np.ufunc):
        yield value.__name__
    elif depth == 0:
        yield type(value).__name__
    elif torch and isinstance(value, torch.nn.Module | torch.dtype):
        yield re.sub(r"0x\w+", "", repr(value))  # the options of its layers; the weights may be random
    elif torch and torch.is_tensor(value):
        yield tuple(value.shape)
        if type(value) is torch.Tensor and value.layout == torch.strided and not (value.is_meta or value.is_quantized):
            yield digest(excerpt(value.detach(), _MOST_ELEMENTS).tolist())
    elif isinstance(value, np.ndarray):
        some = excerpt(value, _MOST_ELEMENTS)
        yield value.shape
        if some.dtype.hasobject:
            yield from _parts(some.tolist(), depth - 1, read_lambda)
        else:
            yield hashlib.sha256(some.tobytes()).digest()
    else:
        yield type(value).__name__
        for entry in _entries(value, read_lambda):
            yield from _parts(entry, depth - 1, read_lambda)


def _entries(value: Any, read_lambda: _ReadLambda) -> list[Any]:
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if inspect.ismethod(value):
        return [value.__name__, value.__self__]
    if inspect.isfunction(value):
        return _entries_of_function(value, read_lambda)
    if isinstance(value, set | frozenset):
        value = sorted(value, key=str)
    if isinstance(value, list | tuple):
        return [len(value), *(value[place] for place in spread(len(value), _MOST_ENTRIES))]
    if type(value).__module__.startswith("pandas") and hasattr(value, "iloc"):
        return [len(value), value.iloc[spread(len(value), _MOST_ENTRIES)].to_numpy()]
    if not isinstance(value, Mapping):  # private attributes hold caches and handles
        value = {name: entry for name, entry in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
    return [part for pair in islice(value.items(), _MOST_ENTRIES) for part in pair]


def _entries_of_function(function: FunctionType, read_lambda: _ReadLambda) -> list[Any]:
    """A function with a name stays the same when it is edited."""
    entries: list[Any] = [function.__name__, function.__defaults__]
    if function.__name__ == "<lambda>":
        entries += [function.__code__.co_names, read_lambda(function.__code__)]
    return [*entries, *closure_of(function).values()]
