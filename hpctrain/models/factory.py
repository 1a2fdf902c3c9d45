"""A user's own model, given as "package.module:function"."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from hpctrain.arrays.global_generators import cupy_generator_seeded, generators_kept, seed_generator
from hpctrain.arrays.library import package_of
from hpctrain.base.signatures import signature_of
from hpctrain.base.user_functions import find_function
from hpctrain.errors import ModelError
from hpctrain.nn.module import ArrayModule, Module

if TYPE_CHECKING:
    import torch

    from hpctrain.job import settings as job


def call_factory(
    settings: job.Model, *, input_shape: tuple[int, ...], num_outputs: int, **sizes: int
) -> torch.nn.Module:
    """The model returned by `settings.factory`, called with `settings.options`.

    Those of `input_shape`, `num_outputs` and `sizes` that the factory names as parameters are passed too. (They are not
    passed to `**kwargs`, because the factory may forward these to a function without such parameters.) Modules are
    searched on Python's path, which begins with the current directory under `python -m`.

    Raises ModelError if the module or function does not exist, the options do not fit, or the result is not a
    torch.nn.Module. An error inside the factory itself is not changed.
    """
    import torch

    factory = find_function("model.factory", settings.factory)
    arguments = _arguments(factory, settings, {"input_shape": input_shape, "num_outputs": num_outputs, **sizes})
    model = factory(**arguments)
    if not isinstance(model, torch.nn.Module):
        other = ": set model.engine=numpy or cupy for layers of hpctrain.nn" * isinstance(model, Module)
        raise ModelError(
            f'model.factory "{settings.factory}" returned a {type(model).__name__}, but must return a torch.nn.Module'
            + other
        )
    return model


def call_nn_factory(settings: job.Model, xp: ArrayModule, *, seed: int, dtype: str, **sizes: Any) -> Module:
    """The same for `model.engine` numpy or cupy: the factory may also name `xp`, `dtype` and `seed`.

    Global generators are seeded meanwhile, so that a factory that draws from them creates one model on all ranks.
    """
    from hpctrain.nn.own_model import check_arrays, check_model

    factory = find_function("model.factory", settings.factory)
    arguments = _arguments(factory, settings, {"xp": xp, "dtype": dtype, "seed": seed, **sizes})
    with generators_kept(), cupy_generator_seeded(seed) if settings.engine == "cupy" else nullcontext():
        for name in ("python", "numpy"):
            seed_generator(name, seed)
        model = factory(**arguments)
    if not isinstance(model, Module):
        other = "for a torch module, set model.engine=torch" if package_of(model) == "torch" else "such as a Sequential"
        raise ModelError(
            f'model.factory "{settings.factory}" returned a {type(model).__name__}, but with model.engine='
            f"{settings.engine} it must return an hpctrain.nn.Module; {other}"
        )
    check_model(model)
    if not model.named_parameters():
        raise ModelError(f'model.factory "{settings.factory}" returned a model without parameters: nothing would learn')
    check_arrays(model, xp, dtype)
    return model


def check_factory(settings: job.Model, *sizes: str) -> None:
    """Import the factory given in `settings` without calling it.

    Raises the same errors as `call_factory` before its call.
    """
    of_engine = () if settings.engine == "torch" else ("xp", "dtype", "seed")
    offered = dict.fromkeys(["input_shape", "num_outputs", *of_engine, *sizes], 0)
    _arguments(find_function("model.factory", settings.factory), settings, offered)


def _arguments(factory: Callable[..., Any], settings: job.Model, offered: dict[str, Any]) -> dict[str, Any]:
    """The options, and those of the `offered` values that the factory has as named parameters."""
    try:
        signature = signature_of(factory)
    except ValueError:  # some functions written in C have no signature
        return settings.options_for(inspect.Signature())
    named = {
        name: offered[name]
        for name, parameter in signature.parameters.items()
        if name in offered and parameter.kind is not inspect.Parameter.VAR_KEYWORD
    }
    arguments = {**named, **settings.options_for(signature)}
    try:
        signature.bind(**arguments)
    except TypeError as error:
        raise ModelError(
            f'model.factory "{settings.factory}" takes {signature}, but model.options are {settings.options}: {error}'
        ) from None
    return arguments
