"""Latency for the links of `hosts.py`, by Debian's vde-switch and vde-wirefilter: not every kernel has tc's netem.

host ── its own bridge ── tap ── hub ── wirefilter ── tap ── the bridge of all hosts
"""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from benchmarks.harness.namespaces import run

PROGRAMS = ("vde_switch", "wirefilter", "ping")
_QUEUE_LENGTH = "20000"  # packets: vde drops those that find a queue full
_SECONDS_TO_START = 10.0


def require_programs() -> None:
    """SystemExit unless they are installed."""
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        raise SystemExit(f"latency needs {', '.join(missing)}: install vde-switch, vde-wirefilter and iputils-ping")


@contextmanager
def delayed_bridge(name: str, bridge: str, milliseconds: float, folder: Path) -> Iterator[tuple[str, str]]:
    """A new bridge, so far from `bridge` both ways. Yields its name, and the device by which packets leave it."""
    side, near, far, hub = f"{name}-side", f"{name}-near", f"{name}-far", folder / f"{name}-hub"
    Path("/proc/sys/net/unix/max_dgram_qlen").write_text(_QUEUE_LENGTH)  # of this namespace
    with ExitStack() as stack:
        run("ip", "link", "add", side, "up", "type", "bridge")
        stack.callback(run, "ip", "link", "delete", side)
        for tap, master in (near, side), (far, bridge):
            run("ip", "tuntap", "add", tap, "mode", "tap")
            stack.callback(run, "ip", "link", "delete", tap)
            run("ip", "link", "set", tap, "up", "txqueuelen", _QUEUE_LENGTH, "master", master)
        stack.enter_context(_running("vde_switch", "--hub", "--tap", near, "--sock", str(hub)))
        deadline = time.monotonic() + _SECONDS_TO_START
        while not (hub / "ctl").exists():
            if time.monotonic() > deadline:
                raise SystemExit(f"vde_switch has not started for {name}")
            time.sleep(0.02)
        stack.enter_context(_running("wirefilter", "-v", f"{hub}:tap://{far}", "-d", f"{milliseconds:g}"))
        yield side, near


def round_trip(on_host: Sequence[str], address: str) -> float:
    """The median seconds of some pings. `on_host` is the beginning of a command line on the host that sends them."""
    command = [*on_host, "ping", "-n", "-c", "5", "-i", "0.1", "-w", f"{_SECONDS_TO_START:.0f}", address]
    times = re.findall(r"time=(\S+) ms", subprocess.run(command, capture_output=True, text=True, check=False).stdout)
    if not times:
        raise SystemExit(f"{address} does not answer")
    return median(map(float, times)) / 1e3


@contextmanager
def _running(*command: str) -> Iterator[None]:
    """These programs have a console, and end with its input."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()
