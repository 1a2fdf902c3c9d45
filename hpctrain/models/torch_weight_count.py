"""Counts the weights of a user's own model before they have filled the memory.

torch calls a hook for each new parameter, before its values are drawn. A factory that goes past a small part of the
memory is interrupted there, and called on the device "meta", where tensors have only shapes. If a model of that size
fits, the factory is called again. A small model is created once.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from hpctrain.errors import MemoryShortage, is_out_of_memory
from hpctrain.models.model_size import BlockSize, ModelSize, SizeCheck
from hpctrain.nn.torch_skip_init import WithoutInitialValues
from hpctrain.torch_support import patches

M = TypeVar("M")

_MANY_PARAMETERS = 10_000  # after each so many, the size so far is checked: a factory may go on for hours


class _Large(BaseException):
    """Interrupts a factory, also one that catches every Exception."""


def checked_model(make: Callable[[], M], on_meta: Callable[[], object], size_check: SizeCheck) -> M:
    """The module that `make` returns, if its size passes the check. `on_meta`: the plain factory."""
    failure: Exception | None = None

    def stop_if_large(_: int, __: int, num_bytes: int) -> None:
        if num_bytes > size_check.small_bytes:
            raise _Large

    restore = _random_states()
    try:
        with _counting(stop_if_large):
            model = make()
    except _Large:
        pass
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        failure = error.with_traceback(None)  # whose frames hold the weights
    else:
        return _checked(model, size_check)
    _check_on_meta(on_meta, size_check)
    if failure:
        raise failure
    restore()
    return _checked(make(), size_check)


def _check_on_meta(make: Callable[[], object], size_check: SizeCheck) -> None:
    def check_so_far(num_parameters: int, num_weights: int, _: int) -> None:
        if num_parameters % _MANY_PARAMETERS == 0:
            size_check.check(ModelSize([BlockSize(0)], num_weights, is_complete=False))

    try:
        with torch.device("meta"), WithoutInitialValues(), _counting(check_so_far):
            model = make()
    except MemoryShortage:
        raise
    except Exception:  # it needs values, for example to load them from a file: its size stays unknown
        return
    _checked(model, size_check)


def _checked(model: M, size_check: SizeCheck) -> M:
    if isinstance(model, torch.nn.Module):
        parameters = [parameter for parameter in model.parameters() if not is_lazy(parameter)]
        trained = sum(parameter.numel() for parameter in parameters if parameter.requires_grad)
        frozen = sum(parameter.numel() for parameter in parameters) - trained
        narrow_bytes = min((parameter.itemsize for parameter in parameters if parameter.itemsize < 4), default=0)
        size_check.check(ModelSize([BlockSize(trained)], frozen, narrow_bytes=narrow_bytes))
    return model


@contextmanager
def _counting(after_each: Callable[[int, int, int], None]) -> Iterator[None]:
    """Context in which each new parameter is reported, by the totals of parameters, of weights, and of their bytes."""
    seen: set[int] = set()
    num_weights = num_bytes = 0

    def count(_: torch.nn.Module, __: str, parameter: torch.nn.Parameter) -> None:
        nonlocal num_weights, num_bytes
        if not is_lazy(parameter) and id(parameter) not in seen:
            seen.add(id(parameter))
            num_weights += parameter.numel()
            num_bytes += 0 if parameter.is_meta else parameter.numel() * parameter.element_size()
            after_each(len(seen), num_weights, num_bytes)

    with patches.hooking_parameters(count):
        yield


def _random_states() -> Callable[[], None]:
    """A function that restores the generators, so that the second call draws what the first one would have."""
    of_python, of_numpy, of_torch = random.getstate(), np.random.get_state(), torch.get_rng_state()

    def restore() -> None:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(of_torch)

    return restore
