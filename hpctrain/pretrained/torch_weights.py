"""Loads a model of transformers so that its large weights are read later, by the ranks that hold them.

`from_pretrained` gets lazy tensors in place of those in the files, and does its renaming, tying and joining with them.
Files are read, not mapped: a mapping counts against `ulimit -v`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from math import prod
from pathlib import Path
from typing import Any

import torch

from hpctrain.checkpoint.tensor_file import WeightFile
from hpctrain.errors import CheckpointError, ModelError
from hpctrain.pretrained.hub import has_transformers_4, weight_files
from hpctrain.pretrained.torch_backbone import resized_positions
from hpctrain.pretrained.torch_lazy_tensor import ChangedInPlace, LazyTensor, values_of
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_function

_SMALL = 16 * 1024  # tensors with so many elements are read at once

Unread = dict[torch.Tensor, Callable[[], torch.Tensor]]
"""For each parameter that lacks its values, the function that reads them."""


def load_unread(
    auto: Any, config: Any, folder: Path, patches: tuple[int, int] | None = None
) -> tuple[Any, Unread, set[str]]:
    """The model in float32; its parameters that still lack their values; and the names of those that are new.

    `auto`: a class such as AutoModelForCausalLM. `patches`: the result of `resize_config`.
    """
    internals.require(internals.PRETRAINED)
    options: dict[str, Any] = {
        "config": config,
        "dtype": torch.float32,
        "output_loading_info": True,
        "ignore_mismatched_sizes": True,
        "use_kernels": False,  # on a GPU, each rank would download code from the hub, and run it
    }
    kind = auto._model_mapping[type(config)]
    kind = kind[0] if isinstance(kind, tuple) else kind
    if kind.config_class is type(config.get_text_config()):  # the language model of one that also sees images
        options["config"] = config.get_text_config()
    generator = torch.get_rng_state()
    try:
        stored = {name: resized_positions(name, tensor, patches) for name, tensor in _stored(weight_files(folder))}
        model, report = kind.from_pretrained(None, state_dict=stored, **options)
    except CheckpointError as error:
        raise ModelError(f"model.pretrained cannot be loaded: {error}") from None
    except ChangedInPlace:
        torch.set_rng_state(generator)
        model, report = kind.from_pretrained(folder, use_safetensors=True, **options)
    mismatched = report["mismatched_keys"]
    if not has_transformers_4():
        mismatched = [name for name, *_shapes in mismatched]
    return model, _replace_lazy(model), {*report["missing_keys"], *mismatched}


def unchanged_weights(model: torch.nn.Module) -> dict[str, list[str]]:
    """For each name of a frozen matrix that will be read from the files as it is there, the tensors that it has."""
    unchanged = {}
    for name, weights in model.state_dict(keep_vars=True).items():
        read = deferred_function(weights)
        if isinstance(read, partial) and read.func is values_of and weights.ndim > 1 and not weights.requires_grad:
            unchanged[name] = [tensor for tensor, _ in getattr(read.args[0], "sources", ())]
    return {name: tensors for name, tensors in unchanged.items() if tensors}


def _replace_lazy(model: Any) -> Unread:
    """Give the model ordinary tensors. Buffers are read now, and so is the head of a classifier, which peft copies."""
    can_wait = {*model.base_model.parameters(), getattr(model.get_output_embeddings(), "weight", None)}
    unread: Unread = {}
    replaced: dict[torch.Tensor, torch.Tensor] = {}
    for lazy in (tensor for tensor in (*model.parameters(), *model.buffers()) if isinstance(tensor, LazyTensor)):
        values = torch.zeros((), dtype=lazy.dtype).expand(lazy.shape) if lazy in can_wait else values_of(lazy).clone()
        is_parameter = isinstance(lazy, torch.nn.Parameter)
        replaced[lazy] = torch.nn.Parameter(values, lazy.requires_grad) if is_parameter else values
        if lazy in can_wait:
            unread[replaced[lazy]] = partial(values_of, lazy)
    for layer in model.modules():
        for tensors in (layer._parameters, layer._buffers):
            tensors.update({name: replaced[tensor] for name, tensor in tensors.items() if tensor in replaced})
    return unread


def _stored(paths: Iterable[Path]) -> Iterator[tuple[str, torch.Tensor]]:
    """The tensors of these files with their names; large ones of real numbers are lazy."""
    for file in map(WeightFile, paths):
        for name, shape in file.shapes.items():
            read = partial(_read, file, name)
            is_lazy = prod(shape) > _SMALL and file.read(name, (slice(0, 0),) * len(shape)).dtype.kind == "f"
            if is_lazy:
                lazy = LazyTensor.of(shape, torch.float32, read)
                lazy.sources = ((name, prod(shape)),)
                yield name, lazy
            else:
                yield name, read()


def _read(file: WeightFile, name: str) -> torch.Tensor:
    """In torch's own memory, whose alignment can change the last bits of a product."""
    tensor = torch.from_numpy(file.read(name))
    return tensor.to(torch.float32 if tensor.is_floating_point() else tensor.dtype, copy=True)
