"""When ranks connect through torch.distributed, and how they find each other."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hpctrain.comm.solo import Solo
from hpctrain.errors import CommunicationError, EnvironmentProblem
from hpctrain.launch import connection, rendezvous, torch_gloo_world
from hpctrain.launch.environment import Launcher, gloo_variables, launch_name
from hpctrain.launch.rendezvous import PrivateFolder, Rendezvous, folder_of_launch

OPEN_MPI = "Open MPI 5.0.11"


def launcher(name: str = "srun", size: int | None = 2, rank: int = 0) -> Launcher:
    return Launcher(name, rank, size, rank, size)


@pytest.mark.parametrize(
    ("name", "size", "library", "variables", "expected"),
    [
        ("srun", 2, "", {}, True),
        ("srun", 2, "", {"PMIX_RANK": "0"}, True),
        ("srun", 2, OPEN_MPI, {}, True),
        ("srun", 2, OPEN_MPI, {"PMIX_RANK": "0"}, False),
        ("srun", 2, OPEN_MPI, {"PMI_RANK": "0"}, False),
        ("srun", 2, OPEN_MPI, {"HPCTRAIN_LAUNCHER": "mpi"}, False),
        ("srun", 2, "Intel MPI 2021.9.0", {}, False),
        ("srun", 2, "Open MPI 4.1.6", {}, False),
        ("srun", 1, "", {}, False),
        ("torchrun", 2, OPEN_MPI, {}, True),
        ("torchrun", 1, OPEN_MPI, {}, False),
        ("mpirun (Open MPI)", 2, OPEN_MPI, {}, False),
        ("mpirun (Open MPI)", 2, OPEN_MPI, {"HPCTRAIN_LAUNCHER": "torch"}, True),
        ("mpirun (Open MPI)", 2, "", {}, True),
        ("PMIx", None, "", {}, False),
        ("local", 2, "", {"HPCTRAIN_LAUNCHER": "torch"}, False),
    ],
)
def test_mpi_is_the_default_wherever_it_may_work(
    monkeypatch: pytest.MonkeyPatch, name: str, size: int | None, library: str, variables: dict, expected: bool
) -> None:
    monkeypatch.setattr(connection, "mpi_library", lambda: library)
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    assert connection.needs_torch(launcher(name, size)) == expected


def test_torch_takes_over_if_mpi_finds_no_other_task_of_srun(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "mpi_library", lambda: "MPICH 5.0.2")
    monkeypatch.setattr(connection, "connect", lambda *_: Solo())
    monkeypatch.setattr(torch_gloo_world, "gloo_world", lambda *_: "connected")
    assert connection.connect_ranks(launcher()) == "connected"
    monkeypatch.setenv("PMI_RANK", "0")
    with pytest.raises(EnvironmentProblem, match=r"separate copies.*HPCTRAIN_LAUNCHER=torch"):
        connection.connect_ranks(launcher())


@pytest.mark.parametrize(
    ("name", "chosen", "error", "is_noted"),
    [
        ("mpirun (Open MPI)", "", RuntimeError("cannot load MPI library\nlibmpi.so: no such file"), True),
        ("srun", "", ImportError("libmpi.so: no such file"), True),
        ("srun", "", ModuleNotFoundError("No module named 'mpi4py'", name="mpi4py"), False),
        ("srun", "torch", ImportError("libmpi.so: no such file"), False),
        ("torchrun", "", ImportError("libmpi.so: no such file"), False),
    ],
)
def test_an_mpi_that_cannot_be_loaded_is_named(monkeypatch, name, chosen, error, is_noted) -> None:
    def fail(module):
        raise error

    monkeypatch.setattr("hpctrain.comm.connect.import_module", fail)
    monkeypatch.setattr(connection, "mpi_library", lambda: "")
    monkeypatch.setattr(connection, "chosen_library", lambda: chosen)
    comm = Solo()
    comm.library = "Gloo 2.13.0"
    notes = connection.notes_on_library(launcher(name), comm)
    assert ["libmpi.so: no such file" in note and "\n" not in note for note in notes] == [True] * is_noted


def test_a_launcher_must_tell_the_number_of_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPCTRAIN_LAUNCHER", "torch")
    with pytest.raises(EnvironmentProblem, match="must be told their number, and PMIx does not"):
        connection.connect_ranks(launcher("PMIx", None))


def meet(folder: Path, size: int, word: str) -> list[list[list[str]]]:
    """Two rounds, which rank 0 begins last."""

    def rank(number: int) -> list[list[str]]:
        meeting = Rendezvous(PrivateFolder(folder), launcher(size=size, rank=number), stop_after=30)
        return [meeting.gather(f"{word}{number}{turn}") for turn in "ab"]

    with ThreadPoolExecutor(size) as threads:
        return list(threads.map(rank, reversed(range(size))))


def test_ranks_never_take_the_entries_of_an_earlier_launch(tmp_path: Path) -> None:
    for size, word in ((3, "x"), (3, "y"), (2, "z")):
        expected = [[f"{word}{rank}{turn}" for rank in range(size)] for turn in "ab"]
        assert meet(tmp_path / "folder", size, word) == [expected] * size


def test_a_rank_says_whom_it_waits_for_and_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    monkeypatch.setattr(rendezvous, "_SECONDS_UNTIL_NOTE", 0.0)
    with pytest.raises(CommunicationError, match=r"rank 0 of 2 on .* has waited for rank 1 .*HPCTRAIN_RENDEZVOUS"):
        Rendezvous(PrivateFolder(tmp_path / "folder"), launcher(), stop_after=0.1).gather(None)
    assert capsys.readouterr().err.count("has waited for rank 1") == 1


def test_a_folder_that_others_can_enter_is_refused(tmp_path: Path) -> None:
    PrivateFolder(tmp_path / "new")
    assert (tmp_path / "new").stat().st_mode & 0o777 == 0o700
    (tmp_path / "link").symlink_to(tmp_path / "new")
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o750)
    for name in ("link", "open"):
        with pytest.raises(EnvironmentProblem, match="other users have access"):
            PrivateFolder(tmp_path / name)


def test_each_launch_has_a_folder_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert launch_name(launcher(), {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0"}) == "7-0"
    assert launch_name(launcher("mpirun (Open MPI)"), {"PMIX_NAMESPACE": "prterun-a/b-12@1"}) == "prterun-a_b-12_1"
    with pytest.raises(EnvironmentProblem, match=r"Hydra\) gives its launches no name.*HPCTRAIN_RENDEZVOUS"):
        folder_of_launch(launcher("mpiexec (Hydra)"))
    monkeypatch.setenv("HPCTRAIN_RENDEZVOUS", str(tmp_path))
    assert str(tmp_path) in str(folder_of_launch(launcher("mpiexec (Hydra)")))


def test_the_interface_is_loopback_on_one_host_and_else_one_that_others_reach(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(torch_gloo_world, "name_is_reachable", lambda: False)
    monkeypatch.setattr(torch_gloo_world, "interface_addresses", lambda: {"eth7": "192.0.2.1"})
    here = torch_gloo_world._own_place()
    elsewhere = here._replace(network="another")
    assert torch_gloo_world._interface([here, here], 0) == "lo"
    assert torch_gloo_world._interface([here, elsewhere], 0) == "eth7"
    monkeypatch.setattr(torch_gloo_world, "interface_addresses", dict)
    with pytest.raises(EnvironmentProblem, match=r"cannot reach .* GLOO_SOCKET_IFNAME, or as `interface`"):
        torch_gloo_world._interface([elsewhere, torch_gloo_world._own_place()], 0)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "hsn9")
    with pytest.raises(EnvironmentProblem, match=r"GLOO_SOCKET_IFNAME=hsn9, but .* has only lo"):
        torch_gloo_world._interface([torch_gloo_world._own_place()], 0)


def test_a_rank_prints_a_problem_that_rank_0_may_not_have(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("HPCTRAIN_RENDEZVOUS", str(tmp_path / "file"))
    with pytest.raises(EnvironmentProblem):
        torch_gloo_world.gloo_world(launcher(rank=1), 1.0)
    assert f"hpctrain: ranks cannot meet in {tmp_path}/file/" in capsys.readouterr().err


def test_a_script_gets_the_variables_of_the_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "hsn0")
    before = dict(os.environ)
    with gloo_variables("lo"):
        assert os.environ["GLOO_SOCKET_IFNAME"] == "lo"
    assert dict(os.environ) == before
