"""The methods of a torch process group that do not communicate."""

from __future__ import annotations

from typing import Any, Self

import torch
from torch.distributed import ProcessGroup

from hpctrain.collectives.group import Group

_ProcessGroup: Any = ProcessGroup  # torch's stubs list overloads that exist only in C++


class DescribedGroup(_ProcessGroup):  # type: ignore[misc]
    """A `torch.distributed.ProcessGroup` without collectives and messages. Methods have the names that torch calls.

    Attributes:
        group: its ranks.
    """

    def __init__(self, group: Group, backend: str) -> None:
        """`backend` is its name."""
        super().__init__(group.rank, group.size)
        self.group = group
        self._backend = backend
        self._name = self._description = ""

    def getRank(self) -> int:
        """This rank in the group."""
        return self.group.rank

    def getSize(self) -> int:
        """Number of ranks."""
        return self.group.size

    def getBackendName(self) -> str:
        """The name that was passed to `init_process_group`."""
        return self._backend

    def _get_backend_name(self) -> str:
        """Used by torch to decide whether tensors are on CPUs: it knows one backend for these, else searches for a
        GPU.
        """
        return self._backend if torch.cuda.is_available() else "gloo"

    def getGroupName(self) -> str:
        """Its key in torch's registry."""
        return self._name

    def setGroupName(self, name: str) -> None:
        """Called once."""
        self._name = name

    def getGroupDesc(self) -> str:
        """A description of its purpose."""
        return self._description

    def setGroupDesc(self, description: str) -> None:
        """Called once."""
        self._description = description

    def _get_backend(self, device: torch.device) -> Self:
        """This object, for every device."""
        return self

    get_backend = _get_backend

    supports_splitting = supports_coalescing = False  # attributes that torch reads from a backend
    supports_window = supports_reconfigure = False  # and from a group

    @property
    def _device_types(self) -> list[torch.device]:
        """The devices whose tensors it accepts, used by checkpoints."""
        return [torch.device("cpu"), *([torch.device("cuda")] if torch.cuda.is_available() else [])]
