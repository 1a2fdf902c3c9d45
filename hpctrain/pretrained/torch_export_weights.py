"""Like `merge_and_unload` and `save_pretrained`, which need all weights in memory, but with one at a time."""

from __future__ import annotations

import json
import warnings
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.arrays.library import dtype_name
from hpctrain.checkpoint.tensor_file import encode_tensors, num_bytes
from hpctrain.errors import InputError
from hpctrain.pretrained.hub import has_transformers_4
from hpctrain.pretrained.torch_lazy_tensor import LazyTensor, Recent, values_of
from hpctrain.torch_support.tracing.torch_deferred_init import defer, deferred_values, is_deferred

Adapters = dict[torch.Tensor, list[Any]]
"""For each deferred weight, the layers of peft that must still be merged into it."""


@returning_freed_memory()
def save_merged(model: Any, folder: Path, dtype: torch.dtype | None, max_shard_size: str) -> None:
    """Write the config and the weights. Raises InputError."""
    adapters: Adapters = {}
    if hasattr(model, "peft_type"):
        model, adapters = _unload(model)
    names = _untied_names(model).difference(model._keys_to_ignore_on_save or ())
    exact = [*(getattr(model, "_keep_in_fp32_modules_strict", None) or ())]
    if dtype == torch.float16:
        exact += model._keep_in_fp32_modules or ()
    lazy: dict[str, torch.Tensor] = {}
    for name, weights in model.state_dict(keep_vars=True).items():
        is_rounded = isinstance(weights, torch.nn.Parameter) and not any(f".{part}." in f".{name}." for part in exact)
        written = dtype if dtype and is_rounded and weights.is_floating_point() else weights.dtype
        if name in names:
            compute = partial(_merged, name, weights, adapters.get(weights, ()), written)
            lazy[name] = LazyTensor.of(weights.shape, written, compute)
    model.save_pretrained(folder, state_dict={})
    (folder / "model.safetensors").unlink(missing_ok=True)
    if dtype:
        model.config.dtype = dtype
        model.config.save_pretrained(folder)
    if not has_transformers_4():  # whose models have their weights as the files have them
        from transformers.core_model_loading import revert_weight_conversion

        lazy = revert_weight_conversion(model, lazy)
    _write_shards(lazy, folder, max_shard_size)


def _unload(adapted: Any) -> tuple[Any, Adapters]:
    """Return the model of transformers. peft merges the weights that are in memory."""
    from peft.tuners.tuners_utils import BaseTunerLayer

    adapters: Adapters = defaultdict(list)
    uses = Counter(weights for _, weights in adapted.named_parameters(remove_duplicate=False))
    layers: list[Any] = [layer for layer in adapted.modules() if isinstance(layer, BaseTunerLayer)]
    for layer in layers:
        base = layer.get_base_layer()
        weights = getattr(base, getattr(layer, "parameter_name", "weight"), None)
        if uses[weights] > 1 and not hasattr(layer, "token_indices"):  # the rows of added tokens are tied too
            weights = _untie(adapted, base)
        if weights is not None and is_deferred(weights):
            adapters[weights].append(layer)
            layer.merge = lambda **_: None  # left to `_merged`
    with warnings.catch_warnings(action="ignore"):  # of tied weights
        model = adapted.merge_and_unload()  # unload() would drop a trained head
    output = model.get_output_embeddings()
    if output is not None and output.weight is not model.get_input_embeddings().weight:
        model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False
    return model, adapters


def _untie(model: Any, layer: Any) -> torch.Tensor:
    """Give a layer a copy of its tied weight: its adapter must not change the other layer."""
    tied = layer.weight
    if model.config.is_encoder_decoder or tied is not model.get_input_embeddings().weight:
        raise InputError("an adapter is on a weight that several layers share, so it cannot be merged: use --adapter")
    copy = layer.weight = torch.nn.Parameter(tied.detach().clone())
    if is_deferred(tied):
        defer(copy, partial(deferred_values, tied))
    return copy


@torch.no_grad()
def _merged(name: str, weights: torch.Tensor, adapters: Sequence[Any], dtype: torch.dtype) -> torch.Tensor:
    values = deferred_values(weights) if is_deferred(weights) else weights.detach().cpu()
    for layer in adapters:
        if hasattr(layer, "token_indices"):
            rows = torch.tensor(layer.token_indices["default"])
            values = values.index_copy(0, rows, layer.trainable_tokens_delta["default"])
        else:
            # The update of experts goes to this tensor's device. The layer must not keep `values` alive.
            layer.get_param = partial(torch.empty, 0, dtype=values.dtype, device=values.device)
            values = values + layer.get_delta_weight("default")
    rounded = values.to(dtype)
    if dtype == torch.float16 and (rounded.isinf() != values.isinf()).any():
        raise InputError(f"{name} has values above 65,504, the largest of float16: use --dtype bfloat16")
    return rounded


def _untied_names(model: Any) -> set[str]:
    """The keys of the model's `state_dict`, with only one for each weight that loading ties again."""
    if not getattr(model.config, "tie_word_embeddings", True) and not model.config.is_encoder_decoder:
        return set(model.state_dict())
    if has_transformers_4():
        every_name = dict(model.named_parameters(remove_duplicate=False)).keys()
        repeated = every_name - dict(model.named_parameters()).keys()
        return set(model.state_dict()) - repeated
    from transformers.modeling_utils import remove_tied_weights_from_state_dict

    return set(remove_tied_weights_from_state_dict(model.state_dict(), model))


def _write_shards(tensors: Mapping[str, torch.Tensor], folder: Path, max_shard_size: str) -> None:
    from huggingface_hub import split_state_dict_into_shards_factory

    recent: Recent = {}
    arrays = {name: _LazyValues(tensors[name], recent) for name in sorted(tensors)}
    codes = {name: "BF16" for name, tensor in tensors.items() if tensor.dtype == torch.bfloat16}
    shards = split_state_dict_into_shards_factory(
        arrays,
        get_storage_size=num_bytes,
        filename_pattern="model{suffix}.safetensors",
        max_shard_size=max_shard_size or 2**63,
    )
    for file_name, names in shards.filename_to_tensors.items():
        with (folder / file_name).open("wb") as file:
            file.writelines(encode_tensors({name: arrays[name] for name in names}, codes=codes))
    if shards.is_sharded:
        index = {"metadata": shards.metadata, "weight_map": shards.tensor_to_filename}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2))


class _LazyValues:
    """Implements `Values`: they are in memory from the request for their first rows to that for their last ones."""

    def __init__(self, tensor: torch.Tensor, recent: Recent) -> None:
        if tensor.dtype == torch.bfloat16:  # NumPy lacks it
            tensor = tensor.view(torch.int16)
        self.shape, self.dtype = tuple(tensor.shape), np.dtype(dtype_name(tensor.dtype))
        self._compute = partial(values_of, tensor, recent)
        self._values: np.ndarray | None = None

    def __getitem__(self, rows: Any) -> np.ndarray:
        values = self._compute().numpy() if self._values is None else self._values
        self._values = values if self.shape and rows.stop < self.shape[0] else None
        return np.asarray(values[rows])
