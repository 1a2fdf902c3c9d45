"""Networks that NCCL and RCCL reach only through their plugin for libfabric; without it they silently use TCP."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def network_without_plugin(chosen: str, root: Path = Path("/sys/class")) -> str:
    """The name of such a network of this node, if no plugin can be loaded; else empty. `chosen` is NCCL_NET_PLUGIN."""
    drivers = {driver.resolve().name for driver in root.glob("infiniband/*/device/driver")}
    network = "Slingshot" if any(root.glob("cxi/*")) else "EFA" if "efa" in drivers else ""
    plugins = chosen.split(",") if chosen else []
    endings = [f"-{plugin}" for plugin in plugins] or [""]
    names = plugins + [f"lib{library}-net{ending}.so" for library in ("nccl", "rccl") for ending in endings]
    return network if network and not any(map(_can_load, names)) else ""


def _can_load(name: str) -> bool:
    """In a child process, because a plugin brings its own libfabric and GPU runtime."""
    command = [sys.executable, "-c", "import ctypes, sys; ctypes.CDLL(sys.argv[1])", name]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
