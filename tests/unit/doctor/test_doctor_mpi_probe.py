from __future__ import annotations

import subprocess
from typing import Any

import pytest

from hpctrain.doctor import mpi_probe
from hpctrain.doctor.mpi_probe import FoundMpi, probe_mpi, transport_in


def played(monkeypatch: pytest.MonkeyPatch, returncode: int, stdout: str = "", stderr: str = "") -> None:
    def run(command: list[str], **_: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(command, returncode, stdout, stderr)

    monkeypatch.setattr(subprocess, "run", run)


def test_the_result_is_found_in_what_the_library_prints(monkeypatch: pytest.MonkeyPatch) -> None:
    played(
        monkeypatch,
        0,
        'noise\nhpctrain probe: {"library": "MPICH 5.0.2", "path": "/lib/libmpi.so", "gpu_aware": null}\nnoise\n',
    )
    assert probe_mpi() == FoundMpi("MPICH 5.0.2", "/lib/libmpi.so", None)


@pytest.mark.parametrize(
    ("returncode", "stderr", "error"),
    [
        (1, "Traceback\nRuntimeError: cannot load MPI library\n\n", "RuntimeError: cannot load MPI library"),
        (-11, "", "its process ended with code -11"),
    ],
)
def test_a_child_that_fails_is_told(monkeypatch: pytest.MonkeyPatch, returncode: int, stderr: str, error: str) -> None:
    played(monkeypatch, returncode, stderr=stderr)
    assert probe_mpi() == FoundMpi(error=error)


def test_a_child_that_hangs_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(*_: Any, **__: Any) -> None:
        raise subprocess.TimeoutExpired("python", 60)

    monkeypatch.setattr(subprocess, "run", run)
    assert probe_mpi().error == "MPI did not start within a minute"


OB1 = """\
[n:1] select: initializing btl component ofi
[n:1] select: init of component ofi returned failure
[n:1] select: initializing btl component sm
[n:1] select: init of component sm returned success
[n:1] select: initializing btl component tcp
[n:1] btl:tcp: Attempting to bind to AF_INET port 1024
[n:1] select: init of component tcp returned success
[n:1] selected ob1 best priority 20
"""
UCX = "[n:1] selected ucx best priority 51\n"


@pytest.mark.parametrize(
    ("output", "transport"),
    [
        (OB1, "ob1 (tcp)"),
        (UCX, "ucx"),
        ("[n:1] select: component ofi selected\n[n:1] selected cm best priority 25\n", "cm (ofi)"),
        ("==== UCX netmod Capability ====\n", "ucx"),
        ("[0] MPI startup(): libfabric provider: verbs;ofi_rxm\n", "libfabric (verbs)"),
        ("", ""),
    ],
)
def test_the_transport(output: str, transport: str) -> None:
    assert transport_in(output) == transport


def test_a_transport_that_lacks_thread_support_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(command: list[str], **_: Any) -> subprocess.CompletedProcess[str]:
        result = f'hpctrain probe: {{"thread_level": "{command[-1] or "multiple"}"}}'
        return subprocess.CompletedProcess(command, 0, result, UCX if command[-1] == "serialized" else OB1)

    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.setattr(mpi_probe, "has_fabric", lambda: True)
    assert probe_mpi() == FoundMpi(thread_level="multiple", transport="ob1 (tcp)", transport_without_threads="ucx")
