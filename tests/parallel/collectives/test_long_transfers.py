"""Transfers of any length: with a low limit, no longer count or offset reaches MPI."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
from support.long_transfers import TRANSFERS

from hpctrain import Group

LIMIT = 2**14
pytestmark = [pytest.mark.needs_mpi, pytest.mark.filterwarnings("ignore:.*is deprecated:FutureWarning")]


def refusing(kind: type, *methods: str) -> type:
    """A subclass whose methods refuse counts above the limit, as Open MPI refuses those above 2**31."""

    def count(argument: Any) -> int:
        if isinstance(argument, list):  # a buffer, counts, and a datatype
            return int(np.sum(argument[1]))
        return argument.nbytes if isinstance(argument, np.ndarray) else 0

    def checked(name: str) -> Callable[..., Any]:
        def method(self: Any, *arguments: Any) -> Any:
            assert max(map(count, arguments)) <= LIMIT, name
            return getattr(kind, name)(self, *arguments)

        return method

    return type(kind.__name__, (kind,), {name: checked(name) for name in methods})


@pytest.fixture
def limited(group: Group, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    from hpctrain.comm import mpi

    comm = refusing(mpi.MPI.Intracomm, "Isend", "Irecv", "Bcast", "Allreduce", "Iallreduce", "Allgatherv")
    monkeypatch.setattr(mpi, "MOST_BYTES", LIMIT)
    monkeypatch.setattr(mpi.MPI, "Win", refusing(mpi.MPI.Win, "Put", "Get", "Accumulate"))
    members = [*group.gather_by_world_rank(None)]
    world = mpi.MPI.COMM_WORLD
    limited = Group(mpi.MpiCommunicator(comm(world.Create_group(world.Get_group().Incl(members)))))
    yield limited
    limited.close()


@pytest.mark.parametrize("length", [3 * LIMIT, 2 * LIMIT + 24])
@pytest.mark.parametrize("transfer", TRANSFERS)
def test_it_arrives(limited: Group, transfer: Callable[[Group, int], None], length: int) -> None:
    transfer(limited, length)
