"""The addresses by which other nodes may reach this one, and what tells nodes apart."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
from contextlib import suppress
from pathlib import Path

from hpctrain.base.text import system_text

_SIOCGIFADDR = 0x8915  # netdevice(7)


def host_addresses() -> list[str]:
    """The addresses of this host: by its name, and that of its default route, or without one those of all networks."""
    of_interfaces = interface_addresses()
    routed = [of_interfaces[name] for name in _default_interfaces() if name in of_interfaces]
    return list(dict.fromkeys([socket.gethostname(), *_addresses_of_name(), *(routed or of_interfaces.values())]))


def name_is_reachable() -> bool:
    """Whether the name of this host resolves to an address other than loopback."""
    addresses = _addresses_of_name()
    return bool(addresses) and not ipaddress.ip_address(addresses[0]).is_loopback


def interface_addresses() -> dict[str, str]:
    """The IPv4 address of each interface that has one, except loopback. That of the default route comes first."""
    addresses = {}
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for name in [*_default_interfaces(), *(name for _, name in socket.if_nameindex() if name != "lo")]:
            with suppress(OSError):
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, os.fsencode(name).ljust(40, b"\0"))
                addresses[name] = socket.inet_ntoa(answer[20:24])
    return addresses


def boot_id(file: Path = Path("/proc/sys/kernel/random/boot_id")) -> str:
    """The id that the Linux kernel draws at each boot; empty: unknown."""
    return system_text(file).strip()


def kernel_id() -> str:
    """Differs between machines, even if their containers have the same host name."""
    return boot_id() or socket.gethostname()


def network_id() -> str:
    """Equal in processes that reach each other over loopback."""
    try:
        return f"{kernel_id()} {os.readlink('/proc/self/ns/net')}"
    except OSError:
        return socket.gethostname()


def _addresses_of_name() -> list[str]:
    try:
        entries = socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)
    except OSError:
        return []
    return [str(address[0]) for *_, address in entries]


def _default_interfaces() -> list[str]:
    routes = [line.split() for line in system_text(Path("/proc/net/route")).splitlines()]
    return [interface for interface, destination, *_ in routes if destination == "00000000"]
