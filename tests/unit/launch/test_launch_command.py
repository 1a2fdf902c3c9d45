"""Batch scripts, the supervisor and studies start ranks by the same rules."""

import pytest

from hpctrain.launch.command import launch_command
from hpctrain.supervise.launch import Program, RankPlacement, _launcher

STEP = "--nodelist=a,b --nodes=2 --ntasks="


@pytest.mark.parametrize(
    ("launcher", "ranks", "command"),
    [
        ("srun-pmix", 4, f"srun --mpi=pmix {STEP}4 --wait=30 --cpus-per-task=8"),
        ("/opt/srun --wait=5", 4, f"/opt/srun {STEP}4 --wait=30 --cpus-per-task=8 --wait=5"),
        ("srun", 32, f"srun {STEP}32 --wait=30"),
        ("mpirun apptainer exec a.sif", 4, "mpirun -n 4 --bind-to none apptainer exec a.sif"),
        ("mpirun --map-by numa", 4, "mpirun -n 4 --map-by numa"),
        ("aprun", 4, "aprun -n 4"),
    ],
)
def test_a_supervisor_in_a_job_of_4_tasks_with_8_cores(
    launcher: str, ranks: int, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_NTASKS", "4")
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "8")
    program = Program(launcher.split(), ["python"], [], {}, is_script=False)
    assert _launcher(program, RankPlacement(ranks, ("a", "b"), ranks // 2)) == command.split()


@pytest.mark.parametrize("name", ["mpirun", "srun", "srun-pmi2"])
def test_the_command_of_a_batch_script_gets_no_option_twice(name: str) -> None:
    command = launch_command([name], has_threads=True, srun_options=["--cpus-per-task=2"])
    assert launch_command(command, has_threads=True, srun_options=["--cpus-per-task=2"]) == command
