"""Signed exports and runs, where jobs and `load_model` read them."""

from pathlib import Path

import pytest
from support.tiny_pretrained import save_model, texts, write_jsonl

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint
from hpctrain.signature import main as signature
from hpctrain.train.tasks.find_task import create_task

pytestmark = pytest.mark.slow

TRAIN = ("python", "-m", "hpctrain.train", "run.curves=false", "training.max_steps=2", "training.evaluate_every=0")


@pytest.fixture(autouse=True)
def key(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    signature(["keygen", "lab"])


def change(file):
    content = Path(file).read_bytes()
    Path(file).write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


def test_initial_weights_and_load_model(launch, tmp_path):
    train = (*TRAIN, "model.engine=numpy")
    assert launch(*train, "run.dir=run", cwd=tmp_path).returncode == 0
    assert checkpoint(["export", "run", "weights", "--sign", "lab"]) == 0
    tune = (*train, "training.initial_weights=weights", "training.initial_weights_key=lab.pub", "run.local_ranks=2")
    assert launch(*tune, cwd=tmp_path).returncode == 0
    change("weights")
    refused = launch(*tune, cwd=tmp_path)
    assert refused.returncode == 2
    assert "weights does not match its signature" in refused.stderr

    assert signature(["sign", "run", "--key", "lab"]) == 0
    assert hpctrain.load_model("run", public_key="lab.pub").step == 2
    change("run/job.json")
    with pytest.raises(hpctrain.SignatureError, match=r"job\.json"):
        hpctrain.load_model("run", public_key="lab.pub")


def test_a_private_pretrained_model(launch, tmp_path):
    save_model(tmp_path / "base", "gpt2")
    write_jsonl(tmp_path / "texts.jsonl", [{"text": text} for text in texts(200)])
    job = ("task.kind=causal_lm", "data.path=texts.jsonl", "data.max_tokens=8", "data.cache_dir=out/cache")
    done = launch(
        *TRAIN, *job, "model.pretrained=base", "run.dir=out/run", "run.private=true", cwd=tmp_path, timeout=180
    )
    assert done.returncode == 0
    assert checkpoint(["export", "out/run", "out/tuned", "--format", "pretrained", "--sign", "lab"]) == 0
    assert any(Path("out/cache").glob("private-*/tokens-*"))
    assert not [path for path in Path("out").rglob("*") if path.stat().st_mode & 0o077]
    signed = hpctrain.load_job(None, [*job, "model.pretrained=out/tuned", "model.pretrained_key=lab.pub"])
    assert create_task(signed).folder == Path("out/tuned")
    change("out/tuned/tokenizer.json")
    with pytest.raises(hpctrain.SignatureError, match=r"tokenizer\.json"):
        create_task(signed)
