"""Loads a model of transformers so that its large weights are read later, by the ranks that hold them.

`from_pretrained` gets tensors of untouched memory in place of those in the files, and does its renaming and tying with
them. Their addresses then show which parameter is which tensor of which file.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Mapping, Sequence
from math import prod
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import torch

from hpctrain.pretrained.hub import weight_files
from hpctrain.tracing.torch_init_recorder import RECORDER, exchange

_SMALL = 16 * 1024  # tensors with so many elements are read at once


class StoredWeight(NamedTuple):
    """A tensor in a safetensors file."""

    file: Path
    name: str

    def read(self) -> torch.Tensor:
        """A copy, in float32 if it is a real number: the mapping of the file ends here."""
        from safetensors import safe_open

        with safe_open(self.file, "pt") as opened:
            tensor: torch.Tensor = opened.get_tensor(self.name)
            return tensor.to(torch.float32 if tensor.is_floating_point() else tensor.dtype, copy=True)


class UnreadWeights:
    """Gives parameters their values on request, as the `Recorder` of `deferred_init` does."""

    def __init__(self, stored: Mapping[torch.Tensor, StoredWeight]) -> None:
        """These parameters have no memory afterwards."""
        self._stored = {id(parameter): weight for parameter, weight in stored.items()}
        self.checksum = crc32(repr(sorted(weight.name for weight in stored.values())).encode())
        for parameter in stored:
            exchange(parameter, torch.empty_like(parameter, device="meta"))
            setattr(parameter, RECORDER, self)

    def check_unchanged(self, tensor: torch.Tensor) -> None:
        """No code of a user sees them."""

    def give_memory(self, tensors: Sequence[torch.Tensor]) -> None:
        """They stay the same Python objects."""
        for tensor in tensors:
            exchange(tensor, self._stored[id(tensor)].read().to(tensor.dtype))
            delattr(tensor, RECORDER)


def load_unread(auto: Any, config: Any, folder: Path) -> tuple[Any, dict[torch.Tensor, StoredWeight], set[str]]:
    """The model in float32; its parameters that still lack their values; and the names of those that are new.

    `auto`: a class such as AutoModelForCausalLM.
    """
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
    tensors, stored = _placeholders(weight_files(folder))
    generator = torch.get_rng_state()
    model, report = kind.from_pretrained(None, state_dict={**tensors}, **options)
    new = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
    addresses, unread = {tensor.data_ptr() for tensor in tensors.values()}, {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        weight = stored.get(tensor.data_ptr())
        if weight and tensor.shape == tensors[weight.name].shape and tensor.is_contiguous():
            unread[tensor] = weight
        elif name not in new and (weight or tensor.data_ptr() not in addresses):
            torch.set_rng_state(generator)  # transformers converts these weights, as those of experts: read all
            return kind.from_pretrained(folder, use_safetensors=True, **options)[0], {}, new
    lazy = {*model.base_model.parameters(), getattr(model.get_output_embeddings(), "weight", None)}
    for tensor in [tensor for tensor in unread if tensor not in lazy]:  # peft copies the head
        exchange(tensor, unread.pop(tensor).read())
    return model, unread, new


def _placeholders(files: Iterable[Path]) -> tuple[dict[str, torch.Tensor], dict[int, StoredWeight]]:
    """The tensors by name, and the origin of the large ones by address."""
    from safetensors import safe_open

    tensors, stored = {}, {}
    for file in files:
        with safe_open(file, "pt") as opened:
            for name in opened.offset_keys():
                part = opened.get_slice(name)
                shape = part.get_shape()
                if prod(shape) <= _SMALL or "F" not in part.get_dtype():
                    tensors[name] = StoredWeight(file, name).read()
                    continue
                memory = mmap.mmap(-1, 4 * prod(shape), mmap.MAP_PRIVATE)
                tensors[name] = tensor = torch.frombuffer(memory, dtype=torch.float32).view(shape)
                tensor[:1] = part[:1]  # transformers compares two stored weights before it ties them
                stored[tensor.data_ptr()] = StoredWeight(file, name)
    return tensors, stored
