"""run.profile, and the user's own profiler beside that of hpctrain."""

import json

import pytest
import torch

import hpctrain
from hpctrain.errors import SettingsError
from hpctrain.job.load import load_job


def train(folder, *settings, before_step=lambda step: None):
    """Returns the weights after six steps, and the notes."""
    torch.manual_seed(0)
    with hpctrain.Run("a", "run.curves=false", "run.resume=auto", *settings, dir=folder) as run:
        model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(3, 1))
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1))
        run.track(model=model, optimizer=optimizer)
        loader = run.loader(torch.ones(12, 3), 2)
        for _ in run.epochs(1):
            for inputs in loader:
                before_step(run.num_steps + 1)
                optimizer.zero_grad()
                run.mean(model(inputs) ** 2).backward()
                optimizer.step()
                run.step()
    return model[1].weight.tolist(), str(run.summary["notes"])


def traced_steps(folder):
    names = [event["name"] for event in json.loads((folder / "profile/rank-0.json").read_text())["traceEvents"]]
    steps = [int(name.split()[-1]) for name in names if name.startswith("end of step")]
    assert names.count("AddmmBackward0") == len(steps)
    return steps


@pytest.mark.parametrize(("wanted", "steps"), [("1:2", [1, 2]), ("3:3", [3]), ("5:99", [5, 6])])
def test_a_trace_has_its_steps_is_private_and_changes_no_bit(tmp_path, wanted, steps):
    weights, _ = train(tmp_path / "a", f"run.profile={wanted}", "run.count_flops=true", "run.private=true")
    assert traced_steps(tmp_path / "a") == steps
    assert not any(path.stat().st_mode & 0o077 for path in (tmp_path / "a").rglob("*"))
    assert weights == train(tmp_path / "b")[0]


def test_a_resume_may_profile_and_does_not_inherit_that(tmp_path):
    train(tmp_path, "training.max_steps=2")
    train(tmp_path, "training.max_steps=4", "run.profile=2:6")
    train(tmp_path, "training.max_steps=6")
    assert traced_steps(tmp_path) == [3, 4]


def test_a_missing_trace_is_explained(tmp_path):
    assert "none of these steps" in train(tmp_path / "a", "run.profile=7:8")[1]
    _, notes = train(tmp_path / "b", "run.profile=2:3", before_step=lambda _: (tmp_path / "b/profile").touch())
    assert "cannot be written" in notes


@pytest.mark.parametrize("setting", ["run.profile=3:3", "run.count_flops=true"])
@pytest.mark.parametrize("wait", range(5))
def test_a_profiler_of_the_script_gets_its_trace(tmp_path, setting, wait):
    names = []
    own = torch.profiler.profile(
        schedule=torch.profiler.schedule(wait=wait, warmup=1, active=1, repeat=1),
        on_trace_ready=lambda profile: names.extend(event.name for event in profile.events()),
    )
    _, notes = train(tmp_path, setting, before_step=lambda step: own.start() if step == 1 else own.step())
    own.stop()
    assert names.count("AddmmBackward0") == 1
    assert ("another profiler" in notes) == (setting == "run.profile=3:3" and wait < 3)


@pytest.mark.parametrize("value", ["3", "0:2", "5:4", "1-3", "true", "2:"])
def test_a_bad_range_is_refused(value):
    with pytest.raises(SettingsError, match=r"run\.profile is .*FIRST:LAST"):
        load_job(None, [f"run.profile={value}"])


@pytest.mark.parametrize(
    ("setting", "message"), [("model.engine=numpy", "needs torch"), ("privacy.noise=1.0", "sizes of batches")]
)
def test_a_job_that_cannot_be_profiled_is_refused(setting, message):
    with pytest.raises(SettingsError, match=message):
        load_job(None, ["run.profile=1:2", setting])
