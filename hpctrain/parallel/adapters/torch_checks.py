"""Which versions of torch, modules and optimizers can be distributed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from hpctrain.arrays.library import dtype_name, library_of
from hpctrain.base.notes import warning
from hpctrain.errors import EnvironmentProblem, ModelError
from hpctrain.parallel.plan import Plan
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_deferred_init import random_numbers
from hpctrain.torch_support.tracing.torch_pytree import tensors_in


def check_torch_version(warn: Callable[[str], None]) -> None:
    """Report a torch that is older than setup.py allows, as that of a cluster's module may be: pip never saw it.

    Raises EnvironmentProblem if it cannot train at all.
    """
    oldest = ".".join(map(str, internals.OLDEST))
    if torch.__version__ >= f"{oldest}.0a0":
        return
    remedy = f'load a module with {oldest} or newer, or pip install "torch>={oldest}"'
    if not internals.has("storage_use_count"):  # CPU builds before 2.8
        raise EnvironmentProblem(f"torch {torch.__version__} is too old: {remedy}")
    warn(
        warning("torch-unsupported", f"torch {torch.__version__} is not supported, and results can be wrong: {remedy}")
    )


def require_features(degrees: Mapping[str, int], *, shards_weights: bool, has_placements: bool = False) -> None:
    """Raise EnvironmentProblem if the installed torch lacks something that a mesh with these axes needs."""
    features = {
        internals.TENSOR: degrees["tensor"] > 1 or has_placements,
        internals.PIPELINE: degrees["pipeline"] > 1,
        internals.DOMAIN: degrees["domain"] > 1,
        internals.EXPERTS: degrees["experts"] > 1,
        internals.SHARDS: shards_weights,
    }
    for feature, is_used in features.items():
        if is_used:
            internals.require(feature)


def check_trained(model: torch.nn.Module) -> None:
    """Raise ModelError for a frozen model. It must be the whole one: a stage of a pipeline may be frozen."""
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise ModelError("no parameter of the model requires a gradient, so there is nothing to train")


def describe_module(model: torch.nn.Module) -> Iterator[tuple[tuple[str, str], str]]:
    """Description of parameters and buffers. Raises ModelError for what cannot be distributed."""
    named = dict(model.named_parameters())
    tensors = {**named, **dict(model.named_buffers())}
    for name, tensor in tensors.items():
        if torch.nn.parameter.is_lazy(tensor):
            raise ModelError(f"{name} has no shape yet: run one batch through the model before distribute()")
        library = library_of(tensor)
        if (numbers := random_numbers(tensor)) is not None:
            yield (name, "random numbers"), f"made of the random numbers {numbers:08x}"
        elif obstacle := library.obstacle(tensor):
            raise ModelError(f"cannot distribute a model whose {name} {obstacle}")
        elif library.is_overlapping(tensor):
            raise ModelError(
                f"cannot distribute a model whose {name} has several elements that share the same memory (expanded "
                "or overlapping strides): use clone()"
            )
        yield (name, "shape"), str(tuple(tensor.shape))
    for name, tensor in tensors.items():
        yield (name, "dtype"), dtype_name(tensor.dtype)
        yield (name, "device"), f"on {tensor.device.type}"
    for name, parameter in named.items():
        yield (name, "requires_grad"), "trained" if parameter.requires_grad else "frozen"


def check_optimizer(optimizer: Any) -> None:
    """Raise ModelError for one that no strategy can have."""
    kind = type(optimizer).__qualname__
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise ModelError(f"cannot train a torch module with a {kind}: use a subclass of torch.optim.Optimizer")
    if isinstance(optimizer, torch.optim.SparseAdam):
        raise ModelError(f"the optimizer {kind} needs sparse gradients, but averaged gradients are dense: use Adam")
    if type(optimizer) is torch.optim.Adagrad:  # see `repeat_initial_state`
        return
    if any(tensor.is_meta for tensor in tensors_in([*optimizer.state.values()])):
        raise ModelError(
            f"the optimizer {kind} initialises its state immediately, but weights are not allocated yet after "
            "deferred_init: use another optimizer, such as Adam, or create the model without deferred_init"
        )


def refuse_token_counts(model: torch.nn.Module, plan: Plan) -> None:
    """Raise ModelError for embeddings that would change other vectors, or others by more, than in one process.

    With `max_norm` a pass shortens the vectors of its own tokens, so ranks would have different weights. With
    `scale_grad_by_freq` it divides gradients by the number of its own tokens.
    """
    if plan.weight_sync.has_replicas or not plan.execution_mode.together:
        return  # each rank trains by itself
    is_divided = plan.num_readers > 1
    for name, layer in model.named_modules():
        if not isinstance(layer, (torch.nn.Embedding, torch.nn.EmbeddingBag)):
            continue
        kind = f'the layer "{name}" ({type(layer).__name__})'
        if is_divided and layer.max_norm is not None:
            raise ModelError(
                f"{kind} has max_norm={layer.max_norm:g}: each rank would shorten the vectors of its own tokens, and "
                "weights would differ between ranks. Omit max_norm, and shorten all vectors after each step, on all "
                f"ranks: weight.data.renorm_({layer.norm_type:g}, 0, {layer.max_norm:g})"
            )
        if layer.scale_grad_by_freq and (is_divided or plan.placement.num_stages > 1):
            raise ModelError(
                f"{kind} has scale_grad_by_freq=True: each pass would divide gradients by the number of its own "
                "tokens, not by that of the whole batch. Omit scale_grad_by_freq"
            )
