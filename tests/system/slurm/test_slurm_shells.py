"""Programs in the interactive shells of a real Slurm, and ranks that mpirun starts in a batch script."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.run_files import summary

SECONDS = 240.0  # on a very busy machine
ON_A_TERMINAL = ("python", "-c", "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))")
JOB = "model.engine=numpy training.max_steps=2 run.curves=false"
SAY_LAUNCHER = """
import sys
from hpctrain.launch.environment import detect_launcher
found = detect_launcher()
print(found.name, found.rank, found.size, file=open(sys.argv[1], "a"))
"""
SAY_SLURM = """
import os, sys
import hpctrain
rank = hpctrain.init().rank
names = ("PROCID", "LOCALID", "NTASKS", "NTASKS_PER_NODE", "NODEID", "NNODES")
print(rank, *(os.environ[f"SLURM_{name}"] for name in names), file=open(sys.argv[1], "a"))
"""
LIGHTNING = """
import sys
import hpctrain.compat.torch_distributed
import lightning, torch
from lightning.pytorch.strategies import DDPStrategy

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)
    def training_step(self, batch, index):
        return self.net(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

model, strategy = Model(), DDPStrategy(process_group_backend="hpctrain")
trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_steps=2, barebones=True)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(8, 4), 2))
print(trainer.global_rank, trainer.world_size, model.net.weight.sum().item(), file=open(sys.argv[1], "a"))
"""


def lines(file: Path) -> list[str]:
    return sorted(file.read_text().splitlines())


def in_shell(launch: Callable, cluster: dict[str, str], folder: Path, *commands: str) -> None:
    """Type commands in `srun -n 4 --pty bash`. Only the first task has the terminal; the other shells end at once."""
    (folder / "typed").write_text("\n".join(["set -e", *commands, "exit"]))
    (folder / "rc").write_text(f"[ -t 0 ] && PROMPT_COMMAND='. {folder}/typed'")
    srun = ("srun", "--time=5", "--ntasks=4", "--pty", "bash", "--rcfile", str(folder / "rc"))
    assert launch(*ON_A_TERMINAL, *srun, env=cluster, timeout=SECONDS).returncode == 0


def in_batch_script(launch: Callable, cluster: dict[str, str], folder: Path, command: str) -> None:
    sbatch = ("sbatch", "--wait", "--time=5", "--ntasks=3", f"--output={folder}/log", f"--wrap={command}")
    done = launch(*sbatch, env=cluster, timeout=SECONDS)
    assert done.returncode == 0, (folder / "log").read_text()


@pytest.mark.slow
def test_a_shell_is_a_world_of_one_and_starts_ranks(launch: Callable, cluster: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "say.py").write_text(SAY_LAUNCHER)
    say = f"python {tmp_path}/say.py {tmp_path}"
    train = f"python -m hpctrain.train {JOB} run.local_ranks=2 run.dir={tmp_path}/run"
    in_shell(launch, cluster, tmp_path, f"{say}/shell", f"srun --overlap -n 2 {say}/step", train)
    assert lines(tmp_path / "shell") == ["none 0 1"]
    assert lines(tmp_path / "step") == ["srun 0 2", "srun 1 2"]
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["world_size"] == 2


def test_a_job_with_a_terminal_is_no_shell(launch: Callable, cluster: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "say.py").write_text(SAY_LAUNCHER)
    wrapper = f"timeout 200 python {tmp_path}/say.py {tmp_path}/said; true"
    launch(*ON_A_TERMINAL, "srun", "--time=5", "-n", "2", "--pty", "bash", "-c", wrapper, env=cluster, timeout=SECONDS)
    assert lines(tmp_path / "said") == ["srun 0 2", "srun 1 2"]


@pytest.mark.slow
def test_a_study_runs_in_a_shell(launch: Callable, cluster: dict[str, str], tmp_path: Path) -> None:
    study = f"python -m hpctrain.study {JOB} training.max_steps=12 --ranks 1,2 --repeats 1 --out {tmp_path}/study"
    in_shell(launch, cluster, tmp_path, study)
    assert {json.loads(file.read_text())["world_size"] for file in tmp_path.rglob("summary.json")} == {1, 2}


@pytest.mark.slow
def test_one_task_trains_without_mpi(launch: Callable, cluster: dict[str, str], tmp_path: Path) -> None:
    train = ("python", "-m", "hpctrain.train", *JOB.split(), f"run.dir={tmp_path}")
    no_mpi = {"MPI4PY_LIBMPI": "/nowhere"}
    assert launch("srun", "--time=5", "-n", "1", *train, env=cluster | no_mpi, timeout=SECONDS).returncode == 0
    assert (summary(tmp_path)["status"], summary(tmp_path)["steps"]) == ("completed", 2)


@pytest.mark.slow
def test_ranks_of_mpirun_do_not_keep_the_number_of_the_batch_shell(
    launch: Callable, cluster: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "say.py").write_text(SAY_SLURM)
    in_batch_script(launch, cluster, tmp_path, f"mpirun -n 2 python {tmp_path}/say.py {tmp_path}/said")
    assert lines(tmp_path / "said") == ["0 0 0 2 2 0 1", "1 1 1 2 2 0 1"]


@pytest.mark.slow
@pytest.mark.skipif(find_spec("lightning") is None, reason="pip install lightning")
@pytest.mark.parametrize(
    "launcher", ["mpirun -n 2 python", f"{sys.executable} -m hpctrain.local -n 2"], ids=["mpirun", "local"]
)
def test_lightning_in_a_batch_script(launch: Callable, cluster: dict[str, str], tmp_path: Path, launcher: str) -> None:
    (tmp_path / "fit.py").write_text(LIGHTNING)
    in_batch_script(launch, cluster, tmp_path, f"{launcher} {tmp_path}/fit.py {tmp_path}/said")
    first, second = (line.split() for line in lines(tmp_path / "said"))
    assert (first[:2], second[:2]) == (["0", "2"], ["1", "2"])
    assert first[2] == second[2]
