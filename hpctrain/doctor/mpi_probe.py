"""MPI probe: the MPI library that Python loads, examined in a child process, which may crash.

`python -m hpctrain.doctor.mpi_probe` is that child: it starts MPI as a world of one and prints the result as JSON.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from hpctrain.launch.environment import detect_launcher, prepare_mpi, without_launcher
from hpctrain.launch.mpi_defaults import loaded_libmpi, wheel_of

# With these, Open MPI, MPICH and Intel MPI print the transports that they select.
_VERBOSE = {
    "OMPI_MCA_pml_base_verbose": "10",
    "OMPI_MCA_btl_base_verbose": "10",
    "OMPI_MCA_mtl_base_verbose": "10",
    "MPIR_CVAR_DEBUG_SUMMARY": "1",
    "I_MPI_DEBUG": "1",
}
_SEGMENTS = ("OMPI_MCA_btl_sm_backing_directory", "OMPI_MCA_btl_vader_backing_directory")  # versions 5 and 4
_NOT_BETWEEN_NODES = {"self", "sm", "vader", "smcuda", "uct"}  # uct reports success without any device
_RESULT = "hpctrain probe: "


@dataclass(frozen=True)
class FoundMpi:
    """The MPI of this Python."""

    library: str = ""  # name and version; empty where MPI does not start
    path: str = ""  # of the shared library; empty: unknown
    gpu_aware: bool | None = None  # as reported by the library; None: unknown
    error: str = ""  # why it does not start
    wheel: str = ""  # the package of pip that has installed it; empty: it is the site's
    thread_level: str = ""  # that it provides
    transport: str = ""  # to other nodes, e.g. "ob1 (tcp)"; empty: unknown
    transport_without_threads: str = ""  # at the level "serialized", if that was tried and gave another one

    @property
    def has_only_tcp(self) -> bool:
        """Whether it is known to use nothing faster between nodes."""
        return self.transport in ("ob1 (tcp)", "libfabric (tcp)", "libfabric (sockets)")


def probe_mpi() -> FoundMpi:
    """Start MPI in a child process. Never raises: a failure is part of the result."""
    found = _probe("")
    if found.has_only_tcp and found.thread_level == "multiple" and has_fabric():
        other = _probe("serialized")  # UCX withdraws without a word if it was built without threads
        if other.transport and not other.has_only_tcp:
            return replace(found, transport_without_threads=other.transport)
    return found


def has_fabric() -> bool:
    """Whether this node has an adapter for InfiniBand, RoCE, Omni-Path, EFA or Slingshot."""
    return any(any(Path("/sys/class", kind).glob("*")) for kind in ("infiniband", "cxi"))


def transport_in(output: str) -> str:
    """The transport to other nodes, from what a library has printed; empty if it is not there."""
    if pml := re.search(r"selected (\w+) best priority", output):
        if pml[1] == "ob1":
            started = re.findall(r"initializing btl component (\w+)\n(?:(?!.*select:).*\n)*.*returned success", output)
            return f"ob1 ({', '.join(sorted(set(started) - _NOT_BETWEEN_NODES)) or 'one node only'})"
        mtl = re.search(r"select: component (?!cm\b)(\w+) selected", output)
        return f"cm ({mtl[1]})" if pml[1] == "cm" and mtl else pml[1]
    if provider := re.search(r"libfabric provider: (\w+)", output):
        return f"libfabric ({provider[1]})"
    return "ucx" if "UCX netmod" in output else ""


def _probe(thread_level: str) -> FoundMpi:
    command = [sys.executable, "-m", "hpctrain.doctor.mpi_probe", thread_level]
    # Without mpirun, Open MPI leaves its segment of shared memory behind.
    with tempfile.TemporaryDirectory() as folder:
        environ = without_launcher(transports=True) | _VERBOSE | dict.fromkeys(_SEGMENTS, folder)
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, errors="replace", timeout=60, env=environ, check=False
            )
        except subprocess.TimeoutExpired:
            return FoundMpi(error="MPI did not start within a minute")
    result = re.search(f"{_RESULT}(.*)", done.stdout)
    if done.returncode != 0 or result is None:
        said = [line.strip() for line in done.stderr.splitlines() if re.search(r"\w", line)]
        last = [line for line in said if not re.search(r"\] (mca: ?base|select):", line)][-1:]
        return FoundMpi(error=last[0] if last else f"its process ended with code {done.returncode}")
    return FoundMpi(**json.loads(result[1]), transport=transport_in(f"{done.stdout}\n{done.stderr}"))


def _main(level: str) -> None:
    from hpctrain.comm.connect import mpi_load_error

    if error := mpi_load_error():  # in one line, because the parent reports only the last
        sys.exit(error)
    from hpctrain.comm.mpi import library, start, thread_level

    prepare_mpi(replace(detect_launcher(), local_size=None))  # as on several nodes: with all transports
    start(level=level)
    path = loaded_libmpi()
    gpu_aware = None
    for platform in ("cuda", "rocm", "hip"):  # extensions of the standard; Open MPI says "rocm", MPICH "hip"
        with contextlib.suppress(OSError, AttributeError):
            gpu_aware = gpu_aware or bool(ctypes.CDLL(path or None)[f"MPIX_Query_{platform}_support"]())
    found = {"library": library(), "path": path, "gpu_aware": gpu_aware, "wheel": wheel_of(path)}
    print(_RESULT + json.dumps(found | {"thread_level": thread_level()}), flush=True)


if __name__ == "__main__":
    _main(sys.argv[1])
