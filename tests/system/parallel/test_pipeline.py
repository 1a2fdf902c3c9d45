"""Runs in stages, as a person starts and sees them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

JOB = (
    "model.kind=mlp",
    "model.engine=numpy",
    "parallel.pipeline=2",
    "parallel.micro_batches=3",
    "training.max_steps=6",
)
SHORT = "training.max_steps=2 model.engine=numpy run.curves=false"
SHORT_GPT = f"{SHORT} model.width=32 data.test_fraction=0.001"


@pytest.mark.slow
def test_a_run_in_stages_shows_its_mesh_and_how_long_they_wait(launch: Callable, tmp_path: Path) -> None:
    run = launch("python", "-m", "hpctrain.train", *JOB, "run.trace=true", f"run.dir={tmp_path}", ranks=4)
    assert run.returncode == 0
    assert "mesh           data(2) x pipeline(2): stages 0-1 on node 0" in run.stdout
    assert "schedule       1f1b, 3 micro-batches in each replica" in run.stdout
    assert "mlp, 4,810 weights" in run.stdout
    assert "  bubble  " in run.stdout.partition("where the time went")[2]
    told = json.loads((tmp_path / "summary.json").read_text())
    assert told["mesh"] == {"data": 2, "pipeline": 2, "experts": 1, "domain": 1, "tensor": 1}
    assert 0 < told["bubble"]["forecast"] < 1
    assert 0 < told["bubble"]["measured"] < 1
    assert told["forecast"]["step_seconds"] > 0
    assert (tmp_path / "pipeline.png").read_bytes().startswith(b"\x89PNG")
    events = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    for rank in range(4):
        names = [event["name"] for event in events if event["pid"] == rank and event["ph"] == "X"]
        assert names.count(f"forward 2 of chunk {rank // 2}") == 6
    watched = launch("python", "-m", "hpctrain.watch", "--once", str(tmp_path))
    assert watched.returncode == 0
    assert "6/6" in watched.stdout


@pytest.mark.slow
def test_the_commands_of_the_page_work(launch: Callable, repository: Path, tmp_path: Path) -> None:
    page = (repository / "docs" / "pipeline.md").read_text()
    commands = [line for block in re.findall(r"```sh\n(.*?)```", page, re.DOTALL) for line in block.splitlines()]
    commands.remove(new := "hpctrain new job pipeline_gpt")
    assert launch(*new.split(), cwd=tmp_path).returncode == 0
    assert len(commands) == 4
    for command in commands:
        short = SHORT_GPT if "pipeline_gpt" in command else SHORT
        done = launch("sh", "-c", f"{command} {short}", cwd=tmp_path, timeout=120)
        assert done.returncode == 0, command
        assert re.search(r"^ *mesh:? .*pipeline", done.stdout, re.MULTILINE), command
