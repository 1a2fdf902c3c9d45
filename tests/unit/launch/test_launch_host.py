from __future__ import annotations

import os
import platform
import shutil
from pathlib import Path
from typing import Any, cast

import pytest

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.host_addresses import boot_id
from hpctrain.launch.environment import Launcher, detect_launcher
from hpctrain.launch.host import Host, by_node, cpu_model, gather_hosts, gpu_names, link_speeds, look_at_host


def test_this_host() -> None:
    host = look_at_host()
    assert host.name == os.uname().nodename
    assert host.cpu
    assert host.cores >= 1
    assert host.memory_bytes > 2**20
    assert 0 < host.shared_memory_bytes <= shutil.disk_usage("/dev/shm").total


def test_cpu_model(tmp_path: Path) -> None:
    file = tmp_path / "cpuinfo"
    file.write_text("processor\t: 0\nmodel name\t: Fast CPU @ 3 GHz: 8 cores\nmodel name\t: other\n")
    assert cpu_model(file) == "Fast CPU @ 3 GHz: 8 cores"
    file.write_text("CPU implementer\t: 0x41\n")
    assert cpu_model(file) == cpu_model(tmp_path / "missing") != ""


def test_a_kernel_is_known_by_its_start(tmp_path: Path) -> None:
    (tmp_path / "boot_id").write_text("c0ffee\n")
    assert boot_id(tmp_path / "boot_id") == "c0ffee"
    assert boot_id(tmp_path / "missing") == ""
    assert look_at_host().boot == boot_id()


def test_link_speeds(tmp_path: Path) -> None:
    for name, speed in {"lo": "10000", "eth0": "1000", "eth1": "-1", "wlan0": "", "bond0": "25000"}.items():
        (tmp_path / "net" / name).mkdir(parents=True)
        (tmp_path / "net" / name / "speed").write_text(f"{speed}\n")
    (tmp_path / "net/veth0").mkdir()
    for name, parts in {"docker0": ["bridge"], "veth1": ["brport"], "eth2": ["brport", "device"]}.items():
        for part in parts:
            (tmp_path / "net" / name / part).mkdir(parents=True)
        (tmp_path / "net" / name / "speed").write_text("10000\n")
    for port, rate in {"mlx5_0/ports/1": "200 Gb/sec (4X HDR)", "mlx5_1/ports/1": "0 Gb/sec"}.items():
        (tmp_path / "infiniband" / port).mkdir(parents=True)
        (tmp_path / "infiniband" / port / "rate").write_text(f"{rate}\n")
    assert link_speeds(tmp_path) == {"bond0": 25000, "eth0": 1000, "eth2": 10000, "mlx5_0": 200000}


def test_no_links_at_all(tmp_path: Path) -> None:
    assert link_speeds(tmp_path) == {}


@pytest.mark.parametrize(
    ("script", "names"),
    [
        ("echo 'NVIDIA H100'; echo 'NVIDIA H100'; echo", ("NVIDIA H100", "NVIDIA H100")),
        ("echo 'NVIDIA-SMI has failed because it could not communicate with the driver'; exit 9", ()),
    ],
)
def test_gpus_are_what_nvidia_smi_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, names: tuple[str, ...]
) -> None:
    program = tmp_path / "nvidia-smi"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpu_names() == names


@pytest.mark.parametrize(
    ("name", "output"),
    [
        ("amd-smi", '[{"gpu": 0, "asic": {"market_name": "MI250X"}}, {"gpu": 1, "asic": {"market_name": "MI210"}}]'),
        ("amd-smi", '{"gpu_data": [{"asic": {"market_name": "MI250X"}}, {"asic": {"market_name": "MI210"}}]}'),
        ("rocm-smi", 'WARNING\n{"card0": {"Card series": "MI250X"}, "card1": {"Card Series": "MI210"}}'),
    ],
)
def test_gpus_of_amd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, output: str) -> None:
    for program, script in {"nvidia-smi": "exit 9", name: f"echo '{output}'"}.items():
        (tmp_path / program).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpu_names() == ("MI250X", "MI210")


def test_no_nvidia_smi(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpu_names() == ()


def host_called(name: str) -> Host:
    return Host(name, "cpu", 4, 2**30, 2**20, (), {})


class Played:
    """A communicator whose other ranks say what they are told to."""

    def __init__(self, rank: int, gathered: list[list[Any]]) -> None:
        self.rank = rank
        self._gathered = gathered

    def gather_objects(self, value: Any, root: None) -> list[Any]:
        values = self._gathered.pop(0)
        values[self.rank] = value
        return values


def test_the_first_rank_of_a_node_looks_at_it(monkeypatch: pytest.MonkeyPatch) -> None:
    looked: list[bool] = []
    monkeypatch.setattr(platform, "node", lambda: "b")
    monkeypatch.setattr("hpctrain.launch.host.look_at_host", lambda: looked.append(True) or host_called("b"))
    for rank, looks in ((1, [True]), (2, [])):
        looked.clear()
        names = [(name, frozenset()) for name in "abba"]
        comm = Played(rank, [names, [host_called("a"), host_called("b"), None, None]])
        hosts = gather_hosts(cast(Communicator, comm), detect_launcher({}))
        assert [its.name for its in hosts] == ["a", "b", "b", "a"]
        assert looked == looks


def test_under_srun_a_node_has_the_cores_of_its_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slurm's own process there may use all of them."""
    monkeypatch.setattr(platform, "node", lambda: "b")
    monkeypatch.setattr("hpctrain.launch.host.usable_cores", lambda: frozenset({1, 2}))
    places = [("a", frozenset({0})), None, ("b", frozenset({2, 3})), ("a", frozenset({0}))]
    comm = Played(1, [places, [host_called("a"), host_called("b"), None, None]])
    srun = Launcher("srun", 1, 4, 0, 2)
    assert [place.cores for place in gather_hosts(cast(Communicator, comm), srun)] == [1, 3, 3, 1]


def test_ranks_by_node() -> None:
    places = by_node([host_called("a"), host_called("b"), host_called("a"), host_called("c")])
    assert [(place.name, ranks) for place, ranks in places] == [("a", [0, 2]), ("b", [1]), ("c", [3])]
