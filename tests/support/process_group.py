"""The ranks of a group as `torch.distributed` sees them, on the backend "hpctrain"."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch.distributed as dist

import hpctrain
import hpctrain.compat.torch_distributed
from hpctrain import Group


@contextmanager
def process_group_of(group: Group) -> Iterator[None]:
    """Found by the launcher where it has started these ranks alone, else by a store. All ranks."""
    if group.size == hpctrain.init().size:
        dist.init_process_group("hpctrain")
    else:
        path = group.comm.gather_objects(str(Path(tempfile.mkdtemp()) / "store"))[0]
        store = dist.FileStore(path, group.size)
        dist.init_process_group("hpctrain", store=store, rank=group.rank, world_size=group.size)
    yield
    dist.destroy_process_group()
