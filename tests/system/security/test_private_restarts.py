"""A private script that is killed replays its lost steps, unless it has changed."""

import json

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import os, random, signal, sys, torch, hpctrain
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.rand(64, 4), torch.arange(64) % 2)
model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 2))
optimizer = torch.optim.Adam(model.parameters())
with hpctrain.Run("ward", "privacy.noise=2", "run.curves=false", "checkpoint.every_steps=3", dir="run") as run:
    hpctrain.distribute(model, optimizer)
    run.track(model=model, optimizer=optimizer)
    for _ in run.epochs(2):
        for x, y in run.loader(data, 16):
            optimizer.zero_grad()
            outputs = model(x.clamp(max=float(sys.argv[1])) * random.random())
            run.mean(torch.nn.functional.cross_entropy(outputs, y, reduction="none")).backward()
            optimizer.step()
            if run.num_steps == 4 and not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
            run.step()
"""


def counted_steps(folder):
    return json.loads((folder / "run" / "summary.json").read_text())["privacy"]["steps"]


@pytest.mark.parametrize(("edit", "argument"), [("", "6"), ("pass", "5")])
def test_a_change_counts_also_if_it_affects_no_sample(launch, tmp_path, edit, argument):
    (tmp_path / "ward.py").write_text(SCRIPT)
    assert launch("python", "ward.py", "5", cwd=tmp_path, timeout=180).returncode != 0
    (tmp_path / "ward.py").write_text(SCRIPT + edit)
    done = launch("python", "ward.py", argument, cwd=tmp_path, timeout=180)
    assert done.returncode == 0, done.stderr
    assert counted_steps(tmp_path) == 10


def test_a_supervised_restart_costs_nothing(launch, tmp_path):
    (tmp_path / "ward.py").write_text(SCRIPT)
    done = launch("python", "-m", "hpctrain.supervise", "--ranks", "2", "--", "ward.py", "5", cwd=tmp_path, timeout=300)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "killed").exists()
    assert counted_steps(tmp_path) == 8
