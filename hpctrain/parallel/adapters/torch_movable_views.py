"""Views of buckets that the user's code holds, and that torch may move to other memory.

torch moves the storage of a tensor on the CPU to shared memory in `share_memory_()`, and when it pickles the tensor for
another process, such as a worker that is not forked. All tensors of that storage then miss later changes of the bucket.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch


@torch.no_grad()
def in_own_storage(view: torch.Tensor) -> torch.Tensor:
    """The same memory, in a storage that begins and ends with this dense view of a bucket.

    `torch.save` writes complete storages, and safetensors refuses tensors that share one: without this, that would be
    the whole bucket.
    """
    start = view.storage_offset() * view.itemsize
    storage = view.untyped_storage()[start : start + view.nbytes]
    return torch.empty(0, dtype=view.dtype, device=view.device).set_(storage, 0, view.shape, view.stride())


@dataclass(slots=True)
class _MovableView:
    tensor: torch.Tensor
    in_bucket: torch.Tensor
    storage: torch.UntypedStorage
    address: int


class MovableViews:
    """Notices such moves, and undoes them."""

    def __init__(self) -> None:
        self._views: list[_MovableView] = []

    def add(self, tensor: torch.Tensor, in_bucket: torch.Tensor) -> None:
        """`tensor` has the memory of `in_bucket`, but in another storage."""
        if tensor.is_cpu:
            storage = tensor.untyped_storage()
            self._views.append(_MovableView(tensor, in_bucket, storage, storage.data_ptr()))

    def clear(self) -> None:
        """Forget all tensors."""
        self._views.clear()

    def move_back(self) -> None:
        """Give moved tensors their memory again, with their present values. Call it before the buckets change."""
        for view in self._views:
            if view.storage.data_ptr() != view.address:
                if not torch.equal(view.tensor, view.in_bucket):  # a write would count as an edit by this rank
                    view.in_bucket.copy_(view.tensor)
                view.tensor.data = in_own_storage(view.in_bucket)
                view.storage = view.tensor.untyped_storage()
                view.address = view.storage.data_ptr()
