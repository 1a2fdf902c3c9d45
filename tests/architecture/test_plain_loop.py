"""A loop on plain replicas, without checks, runs on the core alone: when it starts, saves and resumes."""

from __future__ import annotations

import sys
from pathlib import Path

from support.launches import Launched, launch_environment

from codebase import Module
from core_rules import is_core

LOOP = """
import sys, torch, hpctrain

torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(32, 4), torch.randn(32, 1))
for num_epochs in (1, 2):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    with hpctrain.Run("plain", "checkpoint.every_steps=2", "run.curves=false", "run.checks=false", dir="plain") as run:
        model, optimizer = hpctrain.distribute(model.to(run.device), optimizer)
        loader = run.loader(data, batch_size=8)
        run.track(model=model, optimizer=optimizer)
        first_step = run.num_steps
        for epoch in run.epochs(num_epochs):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss = run.mean((model(inputs) - targets) ** 2)
                loss.backward()
                optimizer.step()
                run.step(loss=loss)
    hpctrain.close(model)
assert (first_step, run.num_steps) == (4, 8)
with open(f"modules-{run.world.rank}.txt", "w") as file:
    print(*(name for name in sys.modules if name.startswith("hpctrain.")), file=file)
"""
OF_PIPELINES = ("hpctrain.parallel.messages", "hpctrain.parallel.meetings", "hpctrain.layout.schedules.kinds")


def test_it_loads_no_feature(tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(LOOP)
    environment = launch_environment(Path(sys.prefix), {})
    done = Launched(["mpirun", "-n", "2", "python", "loop.py"], environment, tmp_path).finish(120)
    assert done.returncode == 0, done.stderr

    loaded = {name for rank in (0, 1) for name in (tmp_path / f"modules-{rank}.txt").read_text().split()}
    assert "hpctrain.parallel.synchronizer" in loaded
    assert sorted(name for name in loaded if not is_core(Module(name, "")) or name.startswith(OF_PIPELINES)) == []


TASK = """
import sys, torch, hpctrain

class Line(hpctrain.Task):
    def model(self):
        return torch.nn.Linear(4, 1)

    def datasets(self):
        return [(torch.randn(4),)] * 8, [(torch.randn(4),)] * 2

    def loss(self, outputs, batch):
        return outputs[:, 0].square()

settings = "run.dir=task", "run.resume=auto", "run.curves=false", "training.batch_size=4"
hpctrain.fit(Line(), *settings, "training.epochs=1", "run.checks=false")
hpctrain.fit(Line(), *settings, "training.epochs=2")
hpctrain.load_model("task", task=Line())
print("checks:", [name for name in sys.modules if name.startswith("hpctrain.checks")])
"""


def test_a_task_without_checks_loads_none_also_when_it_resumes(tmp_path: Path) -> None:
    (tmp_path / "line.py").write_text(TASK)
    done = Launched(["python", "line.py"], launch_environment(Path(sys.prefix), {}), tmp_path).finish(120)
    assert "checks: []" in done.stdout, done.stderr
