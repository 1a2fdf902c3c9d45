"""What a release offered is still there. If a module or a name moves, add it to hpctrain/deprecated.py."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
from support.releases import IN_ORDER, RELEASES, stored_runs

from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.costs.cost_model import Case
from hpctrain.costs.strategy import Strategy
from hpctrain.costs.traffic import Allocation
from hpctrain.deprecated import MOVED_MODULES
from hpctrain.nn.linear import Linear
from hpctrain.optim.sgd import Sgd
from hpctrain.parallel.plan import Plan


def test_nothing_that_a_release_offered_is_gone(tmp_path: Path) -> None:
    """In a process of its own, because importing the backend for torch changes torch."""
    damaged = tmp_path / "damaged" / "surface.json"
    damaged.parent.mkdir()
    text = (RELEASES / IN_ORDER[0] / "surface.json").read_text()
    for name in ("Plan.workers", "--once", "optimizer.beta1", "nesterov", "HPCTRAIN_TUNING", "read_gradients"):
        text = text.replace(name, f"{name}_gone")
    damaged.write_text(text)
    changed = tmp_path / "damaged-defaults" / "surface.json"
    changed.parent.mkdir()
    changed.write_bytes((RELEASES / IN_ORDER[-1] / "surface.json").read_bytes())
    defaults = json.loads((RELEASES / IN_ORDER[-1] / "defaults.json").read_text())
    names = ("hpctrain:distribute(read_gradients)", "study --steps", "without a file optimizer.lr")
    changed.with_name("defaults.json").write_text(json.dumps(defaults | dict.fromkeys(names, "another")))
    surfaces = [damaged, changed, *(RELEASES / release / "surface.json" for release in IN_ORDER)]
    command = [sys.executable, RELEASES / "public_surface.py", "check", *surfaces]
    lines = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()
    assert [line for line in lines if not line.startswith("damaged")] == []
    assert sum(" was another, " in line for line in lines) == len(names)
    assert sum("_gone" in line for line in lines) == 6


@pytest.mark.parametrize("module", MOVED_MODULES)
def test_a_moved_module_warns_where_it_is_imported(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, module, raising=False)
    with pytest.deprecated_call(match=f"{module} is deprecated: use {MOVED_MODULES[module][0]}") as caught:
        __import__(module)
    assert caught[0].filename == __file__
    old, new = vars(sys.modules[module]), vars(import_module(MOVED_MODULES[module][0]))
    assert all(old[name] is value for name, value in new.items() if name[0] != "_")


def test_old_names_of_a_plan_and_a_group() -> None:
    group, model = Group(Solo()), Linear(np, 2, 2, dtype="float64")
    with pytest.deprecated_call() as caught:
        plan = Plan.build(group=group, model=model, optimizer=Sgd(model.named_parameters(), 0.1))
        found = plan.group, plan.pace, plan.workers, plan.mesh.axes, group.ladder
    assert found == (group, plan.execution_mode, (0,), {"data": 1}, group.thresholds)
    assert [warning.filename for warning in caught] == [__file__] * 6


def test_old_arguments_of_the_cost_model() -> None:
    place = Allocation(4, 1)
    with pytest.deprecated_call():
        strategy = Strategy("parameter_server", "ring", "none", 2, "bounded")
        case = Case(strategy, placement=Allocation(2, 1), model_bytes=1e6, batch_per_rank=8)
        assert replace(case, placement=place).placement == place
    assert strategy == Strategy("parameter_server", "ring", "none", False, 2, "bounded")


def test_checkpoints_are_verified_without_a_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert checkpoint_command([str(stored_runs(IN_ORDER[0]) / "project" / "run-table")]) == 0
    assert "whole" in capsys.readouterr().out
