"""A breakpoint ends a supervised run at once, and the command that is then printed opens pdb on the same rank."""

import json
import shlex

import pytest

LOOP = """
import hpctrain
with hpctrain.Run("mine", dir="mine") as run:
    for step in run.steps(8):
        rank = run.world.rank
        if step == 5 and rank == 1:
            try:
                breakpoint()
            except BaseException:
                pass
        run.step(loss=1.0)
"""
BEFORE_RUN = """
import pdb, hpctrain
answer = 42
pdb.set_trace()
with hpctrain.Run("mine"):
    pass
"""
UNCHANGED = """
import os, time
rank, step = int(os.environ["RANK"]), 5
if rank == 1:
    breakpoint()
elif not os.path.exists("last.pt"):
    with open("last.pt", "wb", buffering=0) as file:
        for _ in range(20):
            file.write(b"x")
            time.sleep(0.1)
"""
TASK = """
import hpctrain, torch
class Line(hpctrain.Task):
    def model(self):
        return torch.nn.Linear(1, 1)
    def datasets(self):
        return [*torch.linspace(0, 1, 64)[:, None]], [*torch.ones(4, 1)]
    def inputs(self, batch):
        return batch
    def loss(self, outputs, batch):
        rank, step = hpctrain.init().rank, 5
        if rank == 1:
            breakpoint()
        return outputs.square().sum(1)
"""
LIGHTNING = """
import lightning, torch
class Line(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch):
        rank, step = self.global_rank, self.global_step
        if step == 5 and rank == 1:
            breakpoint()
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=1, logger=False, enable_checkpointing=False)
trainer.fit(Line(), torch.utils.data.DataLoader(torch.linspace(0, 1, 16)[:, None]))
"""
SUPERVISE = ("python", "-m", "hpctrain.supervise", "--ranks", "2", "run.dir=real/run", "run.curves=false")
SCRIPT = ("--", "mine.py")
SAVES = ("checkpoint.every_steps=2", "checkpoint.backup=real/backup")
ASK = "p f'rank {rank} in step {step}'\n"


@pytest.fixture
def debug(launch, tmp_path):
    """Runs a program to its breakpoint, pastes the printed command, types into it, and returns how that has ended."""

    def real_files():
        return {path: path.read_bytes() for path in tmp_path.glob("real/**/*") if path.is_file()}

    def debug(source, *words, typed):
        (tmp_path / "mine.py").write_text(source)
        stopped = launch(*SUPERVISE, *words, cwd=tmp_path, timeout=200)
        assert stopped.returncode == 2
        assert stopped.stderr.count(f"has reached a breakpoint at {tmp_path}/mine.py:") == 1
        assert "restart 1" not in stopped.stderr
        before = real_files()
        command = stopped.stderr.splitlines()[-1]
        done = launch("sh", "-c", f"printf %s {shlex.quote(typed)} | ({command})", cwd=tmp_path.parent, timeout=200)
        assert real_files() == before
        return done

    return debug


@pytest.mark.parametrize("launcher", ["local", pytest.param("mpirun", marks=pytest.mark.slow)])
def test_a_loop_is_debugged_from_its_newest_checkpoint(debug, tmp_path, launcher):
    done = debug(LOOP, "--launcher", launcher, *SAVES, *SCRIPT, typed=f"{ASK}continue\n")
    assert done.returncode == 0
    assert "rank 1 in step 5" in done.stdout
    assert ("(Pdb) \n" in done.stdout) == (launcher == "mpirun")
    assert "branch" in done.stdout
    assert (tmp_path / "real/run/checkpoints/step-00000004").exists()
    assert "breakpoint" in json.loads((tmp_path / "real/run/summary.json").read_text())["error"]


def test_one_of_all_ranks_stops_before_the_run_and_the_end_of_input_quits(debug):
    done = debug(BEFORE_RUN, *SCRIPT, typed="p answer\n")
    assert done.returncode == 2
    assert done.stdout.count("(Pdb) 42") == 1
    assert done.stderr.endswith("has quit the debugger\n")


@pytest.mark.slow
def test_another_rank_completes_the_save_of_an_unchanged_script(debug, tmp_path):
    assert "rank 1 in step 5" in debug(UNCHANGED, *SCRIPT, typed=ASK).stdout
    assert (tmp_path / "last.pt").read_bytes() == b"x" * 20


@pytest.mark.slow
def test_the_newest_snapshot_becomes_a_checkpoint(debug, tmp_path):
    assert "rank 1 in step 5" in debug(LOOP, "checkpoint.snapshot_seconds=1e-9", *SCRIPT, typed=ASK).stdout
    assert any(tmp_path.glob("real/run/checkpoints/step-*"))


@pytest.mark.slow
def test_an_earlier_run_does_not_get_the_checkpoint_of_a_later_one(debug):
    first = 'import hpctrain\nwith hpctrain.Run("first") as run:\n    for _ in run.steps(2):\n        run.step()'
    done = debug(first + LOOP, SAVES[0], *SCRIPT, typed=ASK)
    assert "rank 1 in step 5" in done.stdout
    assert "branch" not in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["task", "lightning"])
def test_a_training_step_is_debugged(debug, tmp_path, kind):
    if kind == "task":
        (tmp_path / "job.toml").write_text('task.factory = "mine:Line"')
        done = debug(TASK, "job.toml", typed=ASK)
    else:
        done = debug(LIGHTNING, *SAVES, *SCRIPT, typed=f"{ASK}continue\n")
        assert done.returncode == 0
    assert "rank 1 in step 5" in done.stdout


@pytest.mark.slow
def test_breakpoints_that_are_off_or_have_their_own_input_end_nothing(launch, tmp_path):
    remote = "import io, pdb, sys; pdb.Pdb(stdin=io.StringIO('p 1111 ** 2\\nc\\n'), stdout=sys.stdout).set_trace()"
    (tmp_path / "mine.py").write_text(LOOP + remote)
    done = launch(*SUPERVISE, *SCRIPT, cwd=tmp_path, env={"PYTHONBREAKPOINT": "0"})
    assert done.returncode == 0
    assert "1234321" in done.stdout
