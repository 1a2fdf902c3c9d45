"""Unchanged Lightning scripts are stopped and resumed, and end as they do without hpctrain."""

import hashlib
import json
import os
import re
import shutil
from ast import literal_eval
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.archives import unpack
from support.lightning_launches import forked_launches

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("lightning scripts"),
    pytest.mark.skipif(not find_spec("lightning"), reason="needs Lightning"),
]

PROGRAMS = Path(__file__).parents[2] / "support" / "programs"
SCRIPT = str(PROGRAMS / "lightning_script.py")
BATCH = "trains a batch"


@pytest.fixture(scope="module")
def forked(tmp_path_factory):
    with forked_launches(tmp_path_factory.mktemp("requests")) as forked:
        yield forked


@pytest.fixture
def adopted(forked, tmp_path):
    def adopted(features="", code=0, settings="", ranks=2, **variables):
        variables["HPCTRAIN_SETTINGS"] = f"run.dir=run run.resume=auto run.curves=false {settings}"
        exit_code, output = forked(str(tmp_path), ranks, True, variables, [SCRIPT, *features.split()])
        assert exit_code == code, output
        return output

    return adopted


@pytest.fixture
def undisturbed(forked, tmp_path):
    def undisturbed(features="", ranks=2, **variables):
        (tmp_path / "plain").mkdir(exist_ok=True)
        exit_code, output = forked(str(tmp_path / "plain"), ranks, False, variables, [SCRIPT, *features.split()])
        assert exit_code == 0, output
        return results(tmp_path / "plain")

    return undisturbed


def results(folder):
    lines = [line for file in sorted(folder.glob("result-*")) for line in file.read_text().splitlines()]
    assert lines
    return lines


def summary(folder):
    return json.loads((folder / "run" / "summary.json").read_text())


@pytest.mark.parametrize(
    ("features", "batches", "epochs"),
    [
        ("accumulate bf16 bar", [2, 1, 1] * 2, 2),
        ("manual loaders", [1] * 8, 2),
        ("max_steps persistent", [1] * 6, 1.5),
    ],
)
def test_a_stop_at_every_step(adopted, undisturbed, tmp_path, features, batches, epochs):
    expected = undisturbed(features)
    for number, num_batches in enumerate(batches):
        output = adopted(features, 75, FAULT=f"{'SIGTERM' if number % 2 else 'SIGUSR1'} train 1")
        assert output.count(BATCH) == num_batches
        assert {*re.findall(r"(?:not (?:be )?exact|may change its results)\W+(.*?)\. ", output)} <= {
            "it differs in Fault.count"
        }, output
    assert BATCH not in adopted(features)
    assert results(tmp_path) == expected
    assert summary(tmp_path)["epochs"] == epochs


@pytest.mark.parametrize(
    ("feature", "step", "names"),
    [
        ("exact", 10, []),
        ("stream", 3, []),
        ("stream", 8, ["dataset.stream"]),
        ("stream", 10, ["dataset.stream", "the batches of this epoch"]),
        ("resampled", 8, []),
        ("resampled", 10, ["the batches of this epoch"]),
        ("logger", 10, ["Curve.tables"]),
        ("labels", 10, ["dataset.large", "dataset.table", "pairs.tensors", "the batches of this epoch"]),
    ],
)
def test_a_resume_names_what_it_has_lost(forked, tmp_path, feature, step, names):
    for code, stop in ((75, step), (0, 0)):
        variables = {"HPCTRAIN_SETTINGS": "run.dir=run run.resume=auto run.curves=false", "STOP": str(stop)}
        exit_code, output = forked(str(tmp_path), 1, True, variables, [str(PROGRAMS / "lightning_losing.py"), feature])
        assert exit_code == code, output
    assert [name for resume in summary(tmp_path).get("inexact_resumes", []) for name in resume["differences"]] == names
    assert output.count("note: the resume from") == bool(names), output


@pytest.mark.parametrize(("features", "stop", "rest"), [("folds skips", 10, 6), ("phases", 10, 2), ("tuner", 5, 3)])
def test_no_fit_is_repeated(adopted, undisturbed, tmp_path, features, stop, rest):
    expected = undisturbed(features)
    adopted(features, 75, FAULT=f"SIGTERM train {stop}")
    for batches in (rest, 0):
        assert adopted(features).count(BATCH) == batches
        assert results(tmp_path) == expected


def test_a_fit_that_the_script_has_ended_goes_on_if_the_script_resumes_it(adopted, undisturbed, tmp_path):
    assert adopted(FAULT="should_stop train 4").count(BATCH) == 4
    assert BATCH not in adopted()
    assert adopted(CKPT_PATH="last.ckpt").count(BATCH) == 4
    assert results(tmp_path) == undisturbed()


def test_early_stopping_is_final(adopted):
    adopted("early")
    assert BATCH not in adopted("early", CKPT_PATH="last.ckpt")


def test_a_completed_run_gets_more_epochs(adopted, undisturbed, tmp_path):
    adopted("workers")
    assert {"train_loss", "val_loss"} <= summary(tmp_path)["final"].keys()
    assert adopted("workers longer pickles").count(BATCH) == 4
    assert results(tmp_path) == undisturbed("workers longer")


@pytest.mark.parametrize(
    ("features", "name", "code", "rest"), [("workers", "TERM", 75, 4), ("accumulate", "KILL", 1, 5)]
)
def test_a_validation_loses_no_batch(adopted, undisturbed, tmp_path, features, name, code, rest):
    adopted(features, code, FAULT=f"SIG{name} validation 1")
    assert adopted(features).count(BATCH) == rest
    assert results(tmp_path) == undisturbed(features)


def test_a_validation_after_a_resume_has_its_epoch(adopted, tmp_path):
    adopted(code=75, FAULT="SIGTERM train 8")
    adopted()
    lines = map(json.loads, (tmp_path / "run" / "metrics.jsonl").read_text().splitlines())
    assert [line["epoch"] for line in lines if "val_loss" in line and line["step"] == 8] == [1]


def test_the_weights_of_the_last_fit_are_exported(adopted, tmp_path):
    from safetensors.numpy import load_file

    from hpctrain.checkpoint.__main__ import main

    adopted("folds")
    assert main(["export", str(tmp_path / "run"), str(tmp_path / "model.safetensors")]) == 0
    exported = load_file(tmp_path / "model.safetensors")
    norm = ["weight", "bias", "running_mean", "running_var", "num_batches_tracked"]
    names = ["body.0.weight", "body.0.bias", *(f"body.1.{name}" for name in norm), "head.weight", "head.bias"]
    assert {*exported} == {*names}
    digest = hashlib.sha256(b"".join(exported[name].tobytes() for name in names)).hexdigest()
    assert digest == (tmp_path / "result-1-0.txt").read_text().splitlines()[0]


@pytest.mark.parametrize("name", ["SIGUSR1", "SIGHUP", "SIGTERM"])
def test_lightning_does_not_requeue(adopted, tmp_path, name):
    adopted("slurm", 75, FAULT=f"{name} train 2")
    assert adopted("slurm").count(BATCH) == 6
    assert not (tmp_path / "requeued").exists()


def test_a_named_checkpoint_wins_at_the_first_launch_only(adopted, undisturbed, tmp_path):
    undisturbed()
    shutil.copytree(tmp_path / "plain" / "fold0", tmp_path / "fold0")
    named = str(shutil.copy(next(tmp_path.rglob("epoch=0*.ckpt")), tmp_path / "named.ckpt"))
    adopted("longer", 75, FAULT="SIGTERM train 2", CKPT_PATH=named)
    output = adopted("longer", CKPT_PATH=named)
    assert output.count(BATCH) == 6
    assert "resumes from its own checkpoint" in output
    assert results(tmp_path) == undisturbed("longer", CKPT_PATH=named)


@pytest.mark.parametrize(("stop", "note"), [(6, "epoch 1 begins again"), (4, "goes on after epoch 0")])
def test_another_number_of_ranks_is_said(adopted, stop, note):
    adopted(code=75, FAULT=f"SIGTERM train {stop}")
    output = adopted(ranks=1)
    assert note in output
    assert output.count(BATCH) == 8


def test_nan_weights_are_not_saved(adopted, undisturbed, tmp_path):
    assert "not finite" in adopted("", 1, "checkpoint.every_steps=1 checkpoint.keep=1", FAULT="nan train 3")
    assert adopted().count(BATCH) == 6
    assert results(tmp_path) == undisturbed()


def test_what_cannot_be_honoured_is_said(adopted, tmp_path):
    assert "DeepSpeedStrategy shards the state" in adopted("sharded")
    assert summary(tmp_path)["trainer"] == "torch"
    shutil.rmtree(tmp_path / "run")
    assert "not encrypted or backed up" in adopted(settings=f"checkpoint.backup={tmp_path}/backup")


def test_without_a_private_name_the_script_is_a_plain_loop(adopted, undisturbed, tmp_path):
    output = adopted("lost_name")
    assert output.count("has no trainer.fit_loop._should_reload_train_dl") == 2  # the end repeats a warning
    assert "the script resumes only from its own files" in output
    assert (summary(tmp_path)["trainer"], summary(tmp_path)["steps"]) == ("torch", 8)
    assert results(tmp_path) == undisturbed("lost_name")


def test_without_a_private_name_a_saved_run_is_refused_and_kept(adopted, tmp_path):
    adopted(code=75, FAULT="SIGTERM train 3")
    before = summary(tmp_path)
    output = adopted("lost_name", 2)
    assert output.count("cannot be resumed") == 1
    assert "_should_reload_train_dl" in output
    assert BATCH not in output
    assert summary(tmp_path) == before
    assert adopted().count(BATCH) == 5


def test_format_1_resumes(adopted, undisturbed, tmp_path):
    shutil.copytree(Path(__file__).with_name("lightning_format_1"), tmp_path / "stored")
    assert adopted(settings="run.resume=stored/step-00000002", ranks=1).count(BATCH) == 14
    assert_same_losses(results(tmp_path), undisturbed(ranks=1))


@pytest.mark.parametrize("number", [2, 3])
@pytest.mark.every_case
def test_a_later_format_resumes(adopted, undisturbed, tmp_path, number):
    archive = Path(__file__).with_name(f"lightning_format_{number}.tar.xz")
    unpack(archive, tmp_path / "run")
    assert adopted("teacher", ranks=1).count(BATCH) == 14
    assert_same_losses(results(tmp_path), undisturbed("teacher", ranks=1))


def assert_same_losses(*both):
    # Another processor may have rounded the stored steps differently. Adam turns that into whole steps of the bias
    # before BatchNorm, whose true gradient is 0. That bias changes evaluations, but not the training loss of an epoch.
    resumed, expected = ([literal_eval(line)[0] for line in lines[4:6]] for lines in both)
    assert resumed == pytest.approx(expected, rel=1e-4)


RESUMES_ITSELF = """
import argparse, os, signal
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self, given):
        super().__init__()
        self.save_hyperparameters(given)
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        print(self.global_step + 1, file=open("steps.txt", "a"), flush=True)
        if self.global_step == 6 and not self.hparams.ckpt_path:
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

parser = argparse.ArgumentParser()
parser.add_argument("--ckpt-path", default="")
given = parser.parse_args()
loader = torch.utils.data.DataLoader(torch.ones(4, 1))
trainer = lightning.Trainer(max_epochs=3, enable_progress_bar=False)
trainer.fit(Model(given), loader, ckpt_path=given.ckpt_path or None)
"""


def test_the_newest_match_may_be_among_the_hyperparameters(forked, tmp_path):
    (tmp_path / "train.py").write_text(RESUMES_ITSELF)
    variables = {"HPCTRAIN_SETTINGS": "run.dir=run run.resume=auto run.curves=false checkpoint.every_steps=6"}
    words = ["train.py", "--ckpt-path", "{newest:lightning_logs/*/checkpoints/*.ckpt}"]
    for code in (1, 0):
        exit_code, output = forked(str(tmp_path), 1, True, variables, words)
        assert exit_code == code, output
    assert [*map(int, (tmp_path / "steps.txt").read_text().split())] == [*range(1, 8), *range(7, 13)]
    assert "is lightning_logs/version_0/checkpoints/epoch=0-step=4.ckpt" in output


def test_earlier_fits_are_read_from_encrypted_snapshots_and_checkpoints(launch, undisturbed, tmp_path):
    (tmp_path / "key").write_text(os.urandom(32).hex())
    (tmp_path / "key").chmod(0o600)
    line = "hpctrain supervise --ranks 1 run.dir=run checkpoint.key_file=key checkpoint.snapshot_seconds=0.001 --"
    done = launch("env", "FAULT=SIGKILL train 20", *line.split(), SCRIPT, "folds", cwd=tmp_path, timeout=400)
    assert done.returncode == 0, done.stderr
    assert "from the snapshot of step" in done.stdout + done.stderr
    assert summary(tmp_path)["restarts"] == 1
    assert results(tmp_path) == undisturbed("folds", ranks=1)


@pytest.mark.parametrize(
    ("features", "stops"),
    [
        ("averaging", [6]),
        ("swa one_cycle longer", [6, 4, 4]),
        ("stream", [1, 3, 2]),
        ("workers old_name one_cycle", [1, 3, 2]),
        ("sampler teacher", [1, 1, 1]),
        ("early reload", [4, 5, 3]),
    ],
)
def test_stops_within_and_after_epochs(adopted, undisturbed, tmp_path, features, stops):
    expected = undisturbed(features)
    for stop in stops:
        adopted(features, 75, FAULT=f"SIGTERM train {stop}")
    adopted(features)
    assert results(tmp_path) == expected


def test_an_error_that_the_script_only_logs_is_a_failure(launch, tmp_path):
    (tmp_path / "catch.py").write_text("""
import contextlib, lightning
from lightning.pytorch.demos.boring_classes import BoringModel
class Failing(BoringModel):
    def on_train_batch_end(self, *_):
        assert self.global_step < 3, "a bad sample"
with contextlib.suppress(Exception):
    lightning.Trainer(max_steps=9, accelerator="cpu").fit(Failing())
""")
    line = "hpctrain supervise --ranks 1 --restarts 0 run.dir=run -- catch.py"
    done = launch(*line.split(), cwd=tmp_path, timeout=300)
    assert done.returncode == 1
    assert "the last training has ended with AssertionError: a bad sample" in done.stderr
