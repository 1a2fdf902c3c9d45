"""The store at which torch's process groups meet. Its address travels over MPI, so there is none to configure."""

from __future__ import annotations

import socket
from contextlib import suppress

from torch._C._distributed_c10d import Store, TCPStore

from hpctrain.comm.communicator import Communicator
from hpctrain.errors import EnvironmentProblem

_SECONDS_TO_CONNECT = 2.0  # for each address of rank 0


def common_store(comm: Communicator, num_nodes: int) -> Store:
    """A TCPStore on rank 0, at a free port. All ranks; raises EnvironmentProblem on all if one cannot reach it."""
    server, addresses = None, []
    if comm.rank == 0:
        server = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
        addresses = [("localhost", server.port)] if num_nodes == 1 else [(a, server.port) for a in _addresses()]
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


def _addresses() -> list[str]:
    """The addresses of this host: by its name, and the source address of its messages."""
    found = [socket.gethostname()]
    with suppress(OSError):
        found += [str(address[0]) for *_, address in socket.getaddrinfo(found[0], None, type=socket.SOCK_STREAM)]
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(("198.51.100.1", 9))  # sends nothing
        found.append(probe.getsockname()[0])
    return list(dict.fromkeys(found))
