"""Creates the optimizer of a job from its settings, for either engine."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from inspect import isabstract
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from hpctrain.base.signatures import signature_of
from hpctrain.base.user_functions import find_function
from hpctrain.errors import ModelError
from hpctrain.optim.optimizer import Optimizer, ValueAndGradient

if TYPE_CHECKING:
    import torch

    from hpctrain.job import settings as job


def build_optimizer(settings: job.Optimizer, parameters: Sequence[tuple[str, ValueAndGradient]]) -> Optimizer:
    """An optimizer for NumPy or CuPy.

    Args:
        settings: the section `optimizer` of a job.
        parameters: names and parameters, as returned by `named_parameters()` of a model.
    """
    if settings.is_own:
        return own_optimizer(settings)(parameters)
    options = _options(settings)
    if settings.facts.needs_matrices:
        options["matrices"] = [name for name, parameter in parameters if _is_matrix(parameter, parameter.value)]
    optimizer: Optimizer = resolve_name(f"hpctrain.optim.{settings.facts.array_class}")(parameters, **options)
    return optimizer


def own_optimizer(settings: job.Optimizer) -> Callable[..., Optimizer]:
    """The user's class with its options, which still needs the parameters. Raises ModelError if they do not fit."""
    kind = find_function("optimizer.name", settings.name)
    if not (isinstance(kind, type) and issubclass(kind, Optimizer)) or isabstract(kind):
        raise ModelError(
            f'optimizer.name "{settings.name}" must be a subclass of hpctrain.optim.Optimizer with a method _update'
        )
    if twice := sorted({"lr", "weight_decay"} & settings.options.keys()):
        raise ModelError(f"optimizer.options has {twice[0]}, which is a setting: set optimizer.{twice[0]} instead")
    signature = signature_of(kind)
    options = {"lr": settings.lr, **settings.options_for(signature)}
    if settings.weight_decay != "auto":
        options["weight_decay"] = settings.weight_decay
    try:
        signature.bind((), **options)
    except TypeError as error:
        raise ModelError(
            f'optimizer.name "{settings.name}" takes {signature}, but gets the parameters and {options}: {error}'
        ) from None
    return partial(kind, **options)


def slots_per_weight(settings: job.Optimizer) -> int:
    """The arrays of state for each parameter. A user's class is not called, because it may need some parameters."""
    if settings.is_own:
        return len(getattr(find_function("optimizer.name", settings.name), "slots", ()))
    return len(build_optimizer(settings, []).slots)


def _options(settings: job.Optimizer) -> dict[str, Any]:
    """The settings that this optimizer uses, with numbers in place of "auto"."""
    options = {key: getattr(settings, key) for key in ("lr", "weight_decay", *settings.facts.settings)}
    usual = {"momentum": 0.9, "weight_decay": settings.facts.weight_decay}
    return {key: usual[key] if value == "auto" else value for key, value in options.items()}


def _is_matrix(parameter: Any, array: Any) -> bool:
    """Embedding tables are excluded, because a step changes only the rows that were used.

    Complex matrices are excluded too, because optimizers treat complex numbers as pairs of real ones.
    """
    return array.ndim == 2 and not getattr(parameter, "is_table", False) and "complex" not in str(array.dtype)


def build_torch_optimizer(settings: job.Optimizer, parameters: Iterable[torch.nn.Parameter]) -> torch.optim.Optimizer:
    """The optimizer of torch.optim with the same settings.

    Unless it needs matrices, it works element by element, so it can be applied to any part of the parameters.

    Args:
        settings: the section `optimizer` of a job.
        parameters: those to train, on the device on which they are trained.
    """
    facts, options = settings.facts, _options(settings)
    parameters = list(parameters)
    options.update(facts.torch_arguments(options))
    if "beta1" in options and "beta2" in options:
        options["betas"] = options.pop("beta1"), options.pop("beta2")
    if _can_be_fused(facts.fused_on, parameters):
        options["fused"] = True

    build: Callable[..., torch.optim.Optimizer] = resolve_name(facts.torch_class)
    if facts.needs_matrices:
        matrices = [parameter for parameter in parameters if _is_matrix(parameter, parameter)]
        others = [parameter for parameter in parameters if not _is_matrix(parameter, parameter)]
        optimizer = build(matrices, others, **options)
    else:
        optimizer = build([{"params": parameters}], **options)
    if not settings.decay_vectors:
        _spare_vectors(optimizer)
    return optimizer


def _spare_vectors(optimizer: torch.optim.Optimizer) -> None:
    """Divide each group in two. Empty groups stay, so that all pipeline stages have the same groups."""
    groups = []
    for group in optimizer.param_groups:
        vectors = [weights for weights in group["params"] if weights.ndim < 2]
        others = [weights for weights in group["params"] if weights.ndim >= 2]
        groups += [{**group, "params": others}, {**group, "params": vectors, "weight_decay": 0.0}]
    optimizer.param_groups[:] = groups


def set_lr_factors(optimizer: Any, factors: Mapping[str, float], named: Sequence[tuple[str, Any]]) -> None:
    """Multiply the learning rate of parameters whose names match a pattern (as in `fnmatch`).

    If several patterns match, the first one counts. Each group of a torch optimizer is divided into one group for each
    factor, stored as "lr_factor": code that sets "lr" must multiply by it.
    """
    if not factors:
        return
    found = {name: next((its for key, its in factors.items() if fnmatchcase(name, key)), 1.0) for name, _ in named}
    if isinstance(optimizer, Optimizer):
        optimizer.lr_factors = found
        return
    by_parameter = {parameter: found[name] for name, parameter in named}
    optimizer.param_groups[:] = [
        {**group, "params": [its for its in group["params"] if by_parameter[its] == factor], "lr_factor": factor}
        for group in optimizer.param_groups
        for factor in sorted({1.0, *factors.values()})  # the same groups on all pipeline stages
    ]


def _can_be_fused(fused_on: Sequence[str], parameters: Sequence[torch.nn.Parameter]) -> bool:
    """Whether torch has the fastest of its equivalent implementations for these parameters.

    Fused is one pass over memory for a whole update. On one core and 4 M float32 weights, compared with torch's
    default, adam and adamw take 1.8 ms instead of 10, adagrad 1.1 instead of 6.9, momentum 1.2 instead of 1.5; adam on
    a small network 40 us instead of 140. "foreach" is the slowest on a CPU. None is fused for complex numbers.
    """
    on_cpu = all(parameter.device.type == "cpu" for parameter in parameters)
    are_real = all(parameter.is_floating_point() for parameter in parameters)
    return are_real and ("cpu" if on_cpu else "gpu") in fused_on
