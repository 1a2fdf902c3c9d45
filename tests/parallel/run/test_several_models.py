"""What a script's run shows: which of its models an export has, and no lines or keys that say nothing."""

import pytest
import torch
from safetensors.torch import load_file

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command

pytestmark = pytest.mark.most_ranks(1)


@pytest.fixture
def run_dir(folder):
    model, ema = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    torch.nn.init.constant_(ema.weight, 7.0)
    with hpctrain.Run("two", "run.curves=false", "run.progress=lines", "checkpoint.keep_best=loss", dir=folder) as run:
        run.track(model=model, ema=ema)
        for epoch in run.epochs(5):
            for _ in run.loader(torch.ones(2), 2):
                run.step()
            run.log(loss=-epoch if epoch < 4 else 0)
    return folder


def test_an_export_names_the_model_and_the_way_to_the_other(run_dir, capsys):
    assert checkpoint_command(["export", str(run_dir), str(run_dir / "model.safetensors"), "--best"]) == 0
    said = capsys.readouterr().out
    assert 'the tracked model "model". The checkpoint also has "ema"' in said
    assert "--name ema" in said
    assert checkpoint_command(["export", str(run_dir), str(run_dir / "ema.safetensors"), "--name", "ema"]) == 0
    assert 'the tracked model "ema"' in capsys.readouterr().out
    assert load_file(run_dir / "ema.safetensors")["weight"].item() == 7


def test_only_the_table_names_the_best_checkpoint(capsys, run_dir):
    lines = [line for line in capsys.readouterr().out.splitlines() if "checkpoints/step-" in line]
    assert [line.split()[:2] for line in lines] == [["step", "5:"], ["best", "test"]]
    assert "".join(log.read_text() for log in run_dir.glob("logs/*.log")).count(": checkpoint ") == 5


def test_metrics_have_no_accuracy_if_the_run_has_none(run_dir):
    assert "accuracy" not in (run_dir / "metrics.jsonl").read_text()
