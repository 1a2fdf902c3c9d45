"""The store at which torch's process groups meet. Its address travels over MPI, so there is none to configure."""

from __future__ import annotations

import os
import secrets
import socket
from contextlib import suppress
from functools import cache

from torch.distributed import FileStore, PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.host_addresses import host_addresses
from hpctrain.comm.shared_memory import anonymous, identity, open_file
from hpctrain.errors import EnvironmentProblem

_SECONDS_TO_CONNECT = 2.0  # for each address of rank 0
_open_for_good = cache(open_file)  # a FileStore opens its path in each call, until torch destroys it


def common_store(comm: Communicator, num_nodes: int) -> Store:
    """An empty store. All ranks; raises EnvironmentProblem on all if one cannot reach it."""
    store = _memory_store(comm) if num_nodes == 1 else None
    return _tcp_store(comm, num_nodes) if store is None else store


def _memory_store(comm: Communicator) -> Store | None:
    """A FileStore in the memory of rank 0, which no other user can join. None if a rank cannot open it."""
    offer = None
    with suppress(OSError):
        offer = None if comm.rank else (*_own_file(os.getpid()), secrets.token_hex(8))
    if (offer := comm.gather_objects(offer)[0]) is None:
        return None
    path, expected, prefix = offer
    descriptor, _ = _open_for_good(path, expected)
    if not all(comm.gather_objects(descriptor >= 0)):
        return None
    return PrefixStore(prefix, FileStore(f"/proc/self/fd/{descriptor}", -1))


@cache
def _own_file(pid: int) -> tuple[str, str]:
    """The path and the identity of the one file for all stores of this process."""
    descriptor, path = anonymous()
    return path, identity(descriptor)


def _tcp_store(comm: Communicator, num_nodes: int) -> Store:
    """On rank 0, at a free port. It has no authentication, so on one node it listens only on loopback."""
    server, addresses = None, []
    if comm.rank == 0 and num_nodes == 1:
        listener = socket.create_server(("127.0.0.1", 0))
        host, port = listener.getsockname()
        addresses = [(host, port)]
        server = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
    elif comm.rank == 0:
        server = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
        addresses = [(address, server.port) for address in host_addresses()]
    addresses = comm.gather_objects(addresses)[0]
    for host, port in addresses if server is None else ():
        with suppress(OSError):
            socket.create_connection((host, port), _SECONDS_TO_CONNECT).close()
            server = TCPStore(host, port, is_master=False)
            break
    if not all(comm.gather_objects(server is not None)):
        raise EnvironmentProblem(
            f"all ranks must be able to connect to rank 0 at {addresses}: check the host names and the firewall"
        )
    assert server is not None
    return server
