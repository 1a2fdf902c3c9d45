"""An encrypted run does not obey a job.json that was edited without the key."""

import json
from pathlib import Path

import pytest
from support.result_tasks import command

import hpctrain
from hpctrain import key
from hpctrain.errors import AuthenticationError
from hpctrain.launch import user_key
from hpctrain.run.start.load import load_continued
from hpctrain.security.cipher import SecretKey
from hpctrain.train.run import run_job, run_of

JOB = "model.kind=mlp model.engine=numpy run.curves=false schedule.name=constant checkpoint.key_file=my.key"


def train(world, *settings):
    loaded = world.ranks.once(lambda: load_continued(None, ["run.dir=run", "run.resume=auto", *settings]))
    return run_job(run_of(loaded.job, world), loaded).run.summary


@pytest.fixture(autouse=True)
def project(world, folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    world.ranks.once(lambda: key.main(["new", "my.key"]))
    world.ranks.once(lambda: Path("edited.py").write_text("open('imported', 'w').close()"))


def edit(world, change):
    def rewrite():
        record = json.loads(Path("run/job.json").read_text())
        change(record)
        Path("run/job.json").write_text(json.dumps(record))

    world.ranks.once(rewrite)


def name_code(record):
    record["model"]["factory"] = "edited:make"


def name_code_without_seal(record):
    name_code(record)
    del record["origin"]["seal"]


@pytest.mark.parametrize("change", [name_code, name_code_without_seal])
def test_no_command_imports_what_an_edited_record_names(world, change):
    train(world, *JOB.split(), "training.max_steps=2")
    edit(world, change)
    for use in (
        lambda: train(world, "training.max_steps=4"),
        lambda: train(world, "run.dir=branch", "run.resume=run/checkpoints/step-00000002"),
        lambda: command(world, "evaluate", "run"),
        lambda: hpctrain.load_model("run"),
    ):
        with pytest.raises(AuthenticationError, match=r"job\.json is not authentic"):
            use()
    assert not Path("imported").exists()
    world.group.barrier()  # other ranks may still be in load_model
    world.ranks.once(Path("run/job.json").unlink)
    assert hpctrain.load_model("run", key_file="my.key").step == 2


def test_the_owner_can_reformat_rotate_and_edit(world):
    train(world, *JOB.split(), "training.max_steps=2")
    edit(world, lambda record: None)
    world.ranks.once(lambda: [key.main(["new", "new.key"]), key.main(["rotate", "run", "--new-key-file", "new.key"])])
    assert train(world, "training.max_steps=3")["steps"] == 3
    edit(world, lambda record: record["training"].update(max_steps=5))
    assert train(world, "run.trust_dir=true")["steps"] == 5
    assert hpctrain.load_model("run").step == 5


def test_a_run_from_before_the_seals_opens(world, monkeypatch):
    monkeypatch.setattr(user_key, "new_run_key", SecretKey.new)
    train(world, *JOB.split(), "training.max_steps=2")
    edit(world, lambda record: record["origin"].pop("seal"))
    assert hpctrain.load_model("run").step == 2
    assert train(world, "training.max_steps=3")["steps"] == 3
