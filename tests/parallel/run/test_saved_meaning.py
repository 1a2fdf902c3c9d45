"""Weights keep the columns, categories, classes, scaling and revision with which they were trained."""

from __future__ import annotations

import json
import shutil

import numpy as np
import pytest
from support.tiny_pretrained import save_model, texts, write_jsonl

import hpctrain
from hpctrain import key
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.errors import DataError, InputError, SettingsError
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of
from hpctrain.train.trainer import Trainer

A, B = np.random.default_rng(0).normal(size=(2, 24))
TABLE = {"a": A, "b": B, "site": [*"BCD"] * 8, "y": [*"pqr"] * 8}
OTHER = {"site": [*"CD"] * 12, "b": B * 3, "a": A + 5, "y": [*"qr"] * 12}
JOB = ("data.source=csv", 'data.categories=["site"]', "model.kind=mlp", "model.engine=numpy", "model.hidden=[8]")
FROZEN = ("run.curves=false", "run.progress=none", "optimizer.lr=1e-30", "data.test_fraction=0")
FIRST = "run/checkpoints/step-00000001"


def once(work):
    fit.joined_world().comm.idle_barrier()
    return fit.joined_world().ranks.once(work)


def start(run_dir, steps, *settings):
    world = fit.joined_world()
    given = [*FROZEN, f"run.dir={run_dir}", f"training.max_steps={steps}", *settings]
    loaded = once(lambda: load_continued(None, given, world.group.size))
    trainer = run_job(run_of(loaded.job, world), loaded)
    world.comm.idle_barrier()
    return trainer


def train(run_dir, table, steps, *settings):
    path, rows = run_dir.parent / "table.csv", [table, *zip(*table.values(), strict=True)]
    once(lambda: path.write_text("".join(",".join(map(str, row)) + "\n" for row in rows)))
    return start(run_dir, steps, *JOB, f"data.path={path}", *settings)


def meaning(run):
    model = hpctrain.load_model(run)
    return model.features, model.classes.tolist(), model.outputs(TABLE).round(6).tolist()


def omit_from_checkpoints(patch, entry):
    """As releases up to 161c021c wrote them."""
    state = Trainer.checkpoint_state
    patch.setattr(
        Trainer, "checkpoint_state", lambda self: {name: value for name, value in state(self).items() if name != entry}
    )


def test_a_checkpoint_alone_has_the_meaning_of_its_weights(group, folder):
    train(folder / "run", TABLE, 1)
    expected = meaning(folder / "run")
    group.comm.idle_barrier()  # all have read it
    once(lambda: ((folder / "run/preparation.npz").unlink(), shutil.copytree(folder / FIRST, folder / "copy")))
    train(folder / "branch", OTHER, 2, f"run.resume={folder / 'copy'}", "data.changed=accept")
    train(folder / "tuned", OTHER, 1, f"training.initial_weights={folder / 'copy'}")
    train(folder / "tuned", OTHER, 2, "run.resume=auto")
    assert [meaning(folder / name) for name in (FIRST, "copy", "branch", "tuned")] == [expected] * 4
    assert hpctrain.load_model(folder / "tuned/checkpoints/step-00000001").step == 1
    with pytest.raises(InputError, match="is one checkpoint: omit best"):
        hpctrain.load_model(folder / "copy", best=True)


@pytest.mark.slow
def test_a_roll_back_keeps_it_and_so_does_what_is_set_aside(group, folder):
    train(folder / "run", TABLE, 2, "checkpoint.every_steps=1")
    expected = meaning(folder / "run")
    train(folder / "run", OTHER, 3, f"run.resume={folder / FIRST}", "data.changed=accept")
    (set_aside,) = folder.glob("run/set-aside/*/checkpoints/step-00000002")
    assert meaning(folder / "run") == meaning(set_aside) == expected
    assert hpctrain.load_model(set_aside).step == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_released_run_has_it_in_its_file(group, folder, monkeypatch, is_encrypted):
    once(lambda: key.main(["new", str(folder / "key")]))
    secret = [f"checkpoint.key_file={folder / 'key'}"] * is_encrypted
    with monkeypatch.context() as patch:
        omit_from_checkpoints(patch, "preparation")
        train(folder / "run", TABLE, 1, *secret)
    train(folder / "branch", OTHER, 2, f"run.resume={folder / FIRST}", "data.changed=accept")
    train(folder / "tuned", OTHER, 1, f"training.initial_weights={folder / 'run'}", *secret)
    assert meaning(folder / "run") == meaning(folder / "branch") == meaning(folder / "tuned")
    group.comm.idle_barrier()
    once((folder / "run/preparation.npz").unlink)
    with pytest.raises(DataError, match=r"classes.* differ, and the preparation.npz of .* is lost"):
        train(folder / "run", {**TABLE, "y": [*"opq"] * 8}, 2, "run.resume=auto", "data.changed=accept")
    assert train(folder / "run", TABLE, 2, "run.resume=auto").step == 2


def test_initial_weights_do_not_pass_to_another_name(group, folder):
    trainer = train(folder / "run", TABLE, 1)
    head = [*dict(trainer.engine.module.named_parameters())][-1].rpartition(".")[0]
    warm, new_head = f"training.initial_weights={folder / 'run'}", f'training.new_weights=["{head}.*"]'
    shifted = {**TABLE, "y": [*"opq"] * 8}
    with pytest.raises(SettingsError, match='"p" would get the weights of "q"'):
        train(folder / "classes", shifted, 1, warm)
    with pytest.raises(SettingsError, match='"site=B" would get the weights of "site=C"'):
        train(folder / "sites", {**TABLE, "site": [*"ABC"] * 8}, 1, warm, new_head)
    assert train(folder / "head", shifted, 1, warm, new_head).data.train.class_names == (*"opq",)
    renamed = dict(zip(["first", "b", "site", "y"], TABLE.values(), strict=True))
    assert train(folder / "renamed", renamed, 1, warm).final == pytest.approx(trainer.final)


@pytest.mark.slow
def test_initial_weights_need_the_same_order_of_arrays(group, folder):
    once(lambda: np.savez(folder / "a.npz", a=A, b=B, y=A - B))
    job = "data.source=npy", f"data.path={folder / 'a.npz'}", *JOB[2:]
    start(folder / "run", 1, *job)
    with pytest.raises(SettingsError, match='"b" would get the weights of "a"'):
        start(folder / "tuned", 1, *job, 'data.features=["b","a"]', f"training.initial_weights={folder / 'run'}")


def tune(run_dir, labels, steps, *settings):
    path = run_dir.parent / "a.jsonl"
    records = [{"text": text, "label": labels[row % len(labels)]} for row, text in enumerate(texts(12))]
    once(lambda: write_jsonl(path, records))
    data = f"data.path={path}", f"data.cache_dir={run_dir.parent / 'cache'}"
    return start(run_dir, steps, "task.kind=text_classification", *data, *settings)


@pytest.mark.slow
@pytest.mark.parametrize("is_released", [False, True])
def test_a_pretrained_classifier_keeps_its_classes(group, folder, monkeypatch, is_released):
    model = f"model.pretrained={once(lambda: save_model(folder / 'model', 'bert'))}"
    with monkeypatch.context() as patch:
        omit_from_checkpoints(patch, "pretrained" if is_released else "")
        tune(folder / "run", "pqr", 1, model)
    warm, resume = (model, f"training.initial_weights={folder / 'run'}"), ("run.resume=auto", "data.changed=accept")
    with pytest.raises(DataError, match=r"new classes o \(known: p, q, r\)"):
        tune(folder / "run", "opq", 2, *resume)
    with pytest.raises(SettingsError, match='"p" would get the weights of "q"'):
        tune(folder / "refused", "opq", 1, *warm)
    with_new_head = tune(folder / "head", "qr", 1, *warm, 'training.new_weights=["classifier.*"]')
    assert with_new_head.state["pretrained"]["classes"] == ["q", "r"]
    for trainer in (tune(folder / "tuned", "qr", 1, *warm), tune(folder / "run", "qr", 2, *resume)):
        assert trainer.data.train.first(2).collated[1].tolist() == [1, 2]


@pytest.mark.slow
def test_a_run_keeps_its_commit_when_the_branch_moves(group, folder, monkeypatch):
    cached, old, new = folder / "models--lab--tiny", "a" * 40, "b" * 40
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)

    def publish(commit):
        save_model(cached / "snapshots" / commit, "bert")
        (cached / "refs").mkdir(exist_ok=True)
        (cached / "refs/main").write_text(commit)

    def commit_of(name, steps, *settings):
        trainer = tune(folder / name, "pq", steps, "model.pretrained=lab/tiny", "model.lora={r=2}", *settings)
        recorded = json.loads((folder / name / "job.json").read_text())["model"]["revision"]
        assert trainer.data.task.folder.name == hpctrain.load_model(folder / name).task.folder.name == recorded
        return recorded

    once(lambda: publish(old))
    assert commit_of("run", 1) == old
    once(lambda: (publish(new), shutil.copytree(folder / FIRST, folder / "copy")))
    assert commit_of("run", 2, "run.resume=auto") == old
    assert commit_of("run", 3, "run.resume=auto", "model.revision=main") == old
    assert commit_of("branch", 2, f"run.resume={folder / 'copy'}") == old
    assert commit_of("tuned", 1, f"training.initial_weights={folder / 'run'}") == old
    assert commit_of("pinned", 1, f"model.revision={old}") == old
    assert commit_of("new", 1) == new
    with pytest.raises(SettingsError, match=f"was trained with commit {old}"):
        commit_of("run", 4, "run.resume=auto", f"model.revision={new}")
    export = ["export", str(folder / "run"), str(folder / "out"), "--format", "pretrained", "--adapter"]
    once(lambda: checkpoint_command(export))
    assert json.loads((folder / "out/adapter_config.json").read_text())["revision"] == old
    assert tune(folder / "run", "pq", 4, "run.resume=auto", f"model.pretrained={cached / 'snapshots' / old}").step == 4
