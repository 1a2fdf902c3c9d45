"""Lets a loader gather inputs straight into the tensor that a step takes, which is pinned for a GPU.

The allocators reuse that memory: torch's for pinned memory once the GPU has read it, and glibc's after
`keep_freed_memory`. A ring of our own would overwrite batches that a model has kept.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from hpctrain.arrays.alignment import ALIGNMENT
from hpctrain.arrays.host_transfers import to_device
from hpctrain.data.stored_inputs import StoredInputs


def empty_inputs(device: torch.device, shape: Sequence[int], dtype: np.dtype) -> np.ndarray:
    """With a device, this implements `Allocate`. Any thread."""
    torch_dtype = getattr(torch, dtype.name)
    if device.type != "cuda":
        return torch.empty(shape, dtype=torch_dtype, device="cpu").numpy()
    with torch.cuda.device(device):  # a new thread would open a context on GPU 0
        return torch.empty(shape, dtype=torch_dtype, device="cpu", pin_memory=True).numpy()


def input_tensor(array: np.ndarray | torch.Tensor | StoredInputs, device: torch.device) -> torch.Tensor:
    """A tensor to move to this device. A model may change it, and with it only an array of `empty_inputs`."""
    if isinstance(array, StoredInputs):
        converted: torch.Tensor = array.on_device(
            lambda values: to_device(input_tensor(values, device), device),
            lambda values, dtype: values.to(getattr(torch, dtype.name)),
        )
        return converted
    tensor, owner = torch.as_tensor(array), getattr(array, "base", None)
    while isinstance(owner, np.ndarray):
        owner = owner.base
    if not isinstance(owner, torch.Tensor) or not tensor.numel():
        return tensor.clone() if tensor.device == device else tensor
    if device.type == "cpu":
        return tensor.clone() if tensor.data_ptr() % ALIGNMENT else tensor
    # Only for a view of its own tensor does torch know that a copy to the GPU still needs the memory.
    offset = (tensor.data_ptr() - owner.data_ptr()) // tensor.itemsize
    return owner.as_strided(tensor.shape, tensor.stride(), owner.storage_offset() + offset)
