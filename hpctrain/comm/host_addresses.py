"""The addresses by which other nodes may reach this one."""

from __future__ import annotations

import fcntl
import socket
from contextlib import suppress
from pathlib import Path

_SIOCGIFADDR = 0x8915  # netdevice(7)


def host_addresses() -> list[str]:
    """The addresses of this host: by its name, and that of the interface of its default route."""
    found = [socket.gethostname()]
    with suppress(OSError):
        found += [str(address[0]) for *_, address in socket.getaddrinfo(found[0], None, type=socket.SOCK_STREAM)]
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for interface, destination, *_ in map(bytes.split, Path("/proc/net/route").read_bytes().splitlines()):
            if destination == b"00000000":
                found.append(socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, interface.ljust(40, b"\0"))[20:24]))
    return list(dict.fromkeys(found))
