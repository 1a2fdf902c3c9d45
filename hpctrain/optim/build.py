"""Creates the optimizer of a job from its settings, for either engine."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from hpctrain.optim.adagrad import Adagrad
from hpctrain.optim.adam import Adam, AdamW
from hpctrain.optim.muon import Muon
from hpctrain.optim.optimizer import Optimizer, ValueAndGradient
from hpctrain.optim.rmsprop import RmsProp
from hpctrain.optim.sgd import Momentum, Nesterov, Sgd

if TYPE_CHECKING:
    import torch

    from hpctrain.job import settings as job


def build_optimizer(settings: job.Optimizer, parameters: Sequence[tuple[str, ValueAndGradient]]) -> Optimizer:
    """An optimizer for NumPy or CuPy.

    Args:
        settings: the section `optimizer` of a job.
        parameters: names and parameters, as returned by `named_parameters()` of a model.
    """
    s, (momentum, decay) = settings, _numbers(settings)
    builders: dict[str, Callable[[], Optimizer]] = {
        "sgd": lambda: Sgd(parameters, s.lr, decay),
        "momentum": lambda: Momentum(parameters, s.lr, momentum, decay),
        "nesterov": lambda: Nesterov(parameters, s.lr, momentum, decay),
        "adagrad": lambda: Adagrad(parameters, s.lr, s.eps, decay),
        "rmsprop": lambda: RmsProp(parameters, s.lr, s.alpha, s.eps, decay),
        "adam": lambda: Adam(parameters, s.lr, s.beta1, s.beta2, s.eps, decay),
        "adamw": lambda: AdamW(parameters, s.lr, s.beta1, s.beta2, s.eps, decay),
        "muon": lambda: Muon(
            parameters,
            s.lr,
            momentum,
            s.beta1,
            s.beta2,
            s.eps,
            decay,
            matrices=[name for name, its in parameters if _is_matrix(its, its.value)],
        ),
    }
    return builders[s.name]()


def _numbers(settings: job.Optimizer) -> tuple[float, float]:
    """Momentum and weight decay: as set, or the usual values for the optimizer."""
    momentum, decay = settings.momentum, settings.weight_decay
    usual_decay = 0.01 if settings.name == "adamw" else 0.0
    return (0.9 if momentum == "auto" else momentum), (usual_decay if decay == "auto" else decay)


def _is_matrix(parameter: Any, array: Any) -> bool:
    """Embedding tables are excluded, because a step changes only the rows that were used.

    Complex matrices are excluded too, because optimizers treat complex numbers as pairs of real ones.
    """
    return array.ndim == 2 and not getattr(parameter, "is_table", False) and "complex" not in str(array.dtype)


def build_torch_optimizer(settings: job.Optimizer, parameters: Iterable[torch.nn.Parameter]) -> torch.optim.Optimizer:
    """The optimizer of torch.optim with the same settings.

    All except muon work element by element, so they can be applied to any part of the parameters, up to rounding.

    Args:
        settings: the section `optimizer` of a job.
        parameters: those to train, on the device on which they are trained.
    """
    import torch

    s, (momentum, decay) = settings, _numbers(settings)
    parameters = list(parameters)
    if s.name == "muon":
        from hpctrain.optim.torch_muon import Muon as TorchMuon

        matrices = [its for its in parameters if _is_matrix(its, its)]
        others = [its for its in parameters if not _is_matrix(its, its)]
        options: dict[str, Any] = {"lr": s.lr, "momentum": momentum, "eps": s.eps, "weight_decay": decay}
        return TorchMuon(matrices, others, betas=(s.beta1, s.beta2), **options)
    shared: dict[str, Any] = {"lr": s.lr, "weight_decay": decay}
    adam = {"betas": (s.beta1, s.beta2), "eps": s.eps}
    classes: dict[str, tuple[type[torch.optim.Optimizer], dict[str, Any]]] = {
        "sgd": (torch.optim.SGD, {}),
        "momentum": (torch.optim.SGD, {"momentum": momentum}),
        # torch refuses nesterov with momentum 0
        "nesterov": (torch.optim.SGD, {"momentum": momentum, "nesterov": momentum > 0}),
        "adagrad": (torch.optim.Adagrad, {"eps": s.eps}),
        "rmsprop": (torch.optim.RMSprop, {"alpha": s.alpha, "eps": s.eps}),
        "adam": (torch.optim.Adam, adam),
        "adamw": (torch.optim.AdamW, adam),
    }
    optimizer, options = classes[s.name]
    return optimizer([{"params": parameters}], **shared, **options, **_implementation(s.name, parameters))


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


def _implementation(name: str, parameters: Sequence[torch.nn.Parameter]) -> dict[str, Any]:
    """The fastest of torch's equivalent implementations.

    Fused is one pass over memory for a whole update. On one core and 4 M float32 weights, compared with torch's
    default, adam and adamw take 1.8 ms instead of 10, adagrad 1.1 instead of 6.9, momentum 1.2 instead of 1.5; adam on
    a small network 40 us instead of 140. "foreach" is the slowest on a CPU. torch has no fused rmsprop, a fused adagrad
    only for CPUs, and none for complex numbers.
    """
    on_cpu = all(parameter.device.type == "cpu" for parameter in parameters)
    are_real = all(parameter.is_floating_point() for parameter in parameters)
    fused = are_real and name != "rmsprop" and (on_cpu or name != "adagrad")
    return {"fused": True} if fused else {}
