"""An encrypted run as its user sees it, and the search for its keys in all that it leaves."""

import base64
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.run_files import summary

import hpctrain
from hpctrain import encrypt, key, submit
from hpctrain.checkpoint.__main__ import main as checkpoint
from hpctrain.launch.user_key import checkpoint_key
from hpctrain.security.cipher import MAGIC
from hpctrain.services.stage.bundle import data_roots

LOOP = str(Path(__file__).parents[2] / "support" / "programs" / "failing_loop.py")
TRAIN = ("python", "-m", "hpctrain.train")
JOB = ("model.engine=numpy", "model.kind=mlp", "run.curves=false", "schedule.name=constant")


@pytest.fixture
def work(tmp_path, monkeypatch):
    """An empty working directory, with two keys above it."""
    for name in ("old.key", "new.key"):
        key.main(["new", str(tmp_path / name)])
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "work"


def leaks(work, outputs, *secrets):
    """The files and outputs that contain a secret, in any usual spelling."""
    secrets = (*secrets, *(bytes.fromhex(path.read_text()) for path in work.parent.glob("*.key")))
    texts = [text for secret in secrets for text in (secret.hex(), secret.hex().upper(), repr(secret)[2:-1])]
    spellings = [*secrets, *map(base64.b64encode, secrets), *map(str.encode, texts)]
    places = {path: path.read_bytes() for path in work.rglob("*") if path.is_file()}
    places["output"] = "".join(outputs).encode()
    return [place for place, content in places.items() if any(spelling in content for spelling in spellings)]


def test_train_rotate_lose_the_directory_continue_and_use(launch, work, capsys, monkeypatch):
    common = ("run.dir=run", "run.resume=auto", "checkpoint.backup=backup")
    saves = ("checkpoint.every_steps=2", "checkpoint.background=true", "checkpoint.keep_best=loss")
    first = launch(*TRAIN, *JOB, *common, *saves, "training.max_steps=5", "checkpoint.key_file=../old.key", cwd=work)
    assert first.returncode == 0, first.stderr
    before = {path: path.read_bytes() for path in work.glob("**/step-*/*")}
    assert key.main(["rotate", "run", "--new-key-file", "../new.key"]) == 0
    assert before == {path: path.read_bytes() for path in work.glob("**/step-*/*")}
    assert [checkpoint(["verify", "run", *old]) for old in ([], ["--key-file", "../old.key"])] == [0, 2]

    shutil.rmtree("run")
    second = launch(*TRAIN, *common, "training.max_steps=7", "run.local_ranks=2", cwd=work)
    assert second.returncode == 0, second.stderr
    assert "step 5 is restored" in second.stdout
    assert checkpoint(["export", "run", "../model.safetensors"]) == 0
    weights, model = load_file("../model.safetensors"), hpctrain.load_model("run")
    assert (model.step, hpctrain.load_model("run", best=True).step) == (7, summary(work / "run")["best"]["step"])
    for name, parameter in model.module.named_parameters():
        np.testing.assert_array_equal(parameter.value, weights[name])
    assert checkpoint(["prune", "run", "--keep", "1"]) == 0
    Path("run/checkpoints/step-00000007/state.json").write_text("{}")
    assert [checkpoint([*command, "run"]) for command in (["verify"], ["restore", "backup"], ["verify"])] == [2, 0, 0]

    monkeypatch.setenv("HPCTRAIN_KEY", Path("../new.key").read_text())
    assert submit.main([*JOB, "checkpoint.encryption=true", "--dry-run"]) == 0
    for pattern in ("*.safetensors", "state.json", "preparation.npz"):
        assert {path.read_bytes()[: len(MAGIC)] for path in work.rglob(pattern)} == {MAGIC}
    outputs = [first.stdout, first.stderr, second.stdout, second.stderr, *capsys.readouterr()]
    secrets = checkpoint_key(work / "run/checkpoints").secret, *(array.tobytes()[:32] for array in weights.values())
    assert leaks(work, outputs, *secrets) == []
    assert leaks(work, [secrets[0].hex()], *secrets) == ["output"]


@pytest.mark.slow
def test_a_supervised_script_with_the_key_in_its_environment(launch, work):
    """The script writes the command lines of its ranks to files."""
    settings = ("run.dir=run", "checkpoint.encryption=true", "checkpoint.snapshot_seconds=0.000001")
    command = ("python", "-m", "hpctrain.supervise", "--ranks", "2", *settings, "--", LOOP, "kill@7")
    how = {"cwd": work, "env": {"HPCTRAIN_KEY": Path("../old.key").read_text()}, "timeout": 200}
    done = launch(*command, **how)
    assert done.returncode == 0, done.stderr
    assert "continues from the snapshot" in done.stdout
    assert summary(work / "run")["final"]["total"] == 2 * sum(range(20))
    shutil.copy("run/checkpoints/step-00000016/state.json", "run/checkpoints/step-00000020")
    refused = launch(*command, **how)
    assert (refused.returncode, refused.stderr.count("step-00000020: state.json is")) == (2, 1)
    outputs = done.stdout, done.stderr, refused.stdout, refused.stderr
    assert leaks(work, outputs, checkpoint_key(work / "run/checkpoints", "../old.key").secret) == []


@pytest.mark.slow
def test_a_continued_run_has_the_weights_of_a_plain_one(train_all, work):
    job, secret = (*JOB, "parallel.shard=optimizer"), f"checkpoint.key_command=cat {work.parent}/old.key"
    runs = [
        ("plain", 6),
        ("a", 3, secret),
        ("b", 6, secret, f"run.resume={work}/a/checkpoints/step-00000003"),
        ("a", 6, secret, "run.resume=auto"),
        ("from-a", 1, secret, f"training.initial_weights={work}/a"),
        ("from-plain", 1, secret, f"training.initial_weights={work}/plain"),
    ]
    train_all([[*job, f"run.dir={work / name}", f"training.max_steps={n}", *more] for name, n, *more in runs], ranks=3)
    for names in (("plain", "a", "b"), ("from-a", "from-plain")):
        assert len({summary(work / name)["weights_sha256"] for name in names}) == 1
    with pytest.raises(hpctrain.InputError, match="a key is needed"):  # the command in job.json is not run
        hpctrain.load_model("a")


@pytest.mark.slow
def test_encrypted_data_train_as_plain_ones(launch, work):
    inputs = np.random.default_rng(0).random((300, 20))
    np.savez("../a.npz", x=inputs, y=np.arange(300) % 3)
    assert encrypt.main(["../a.npz", "secret", "--key-file", "../old.key"]) == 0
    job = (*JOB, "data.source=npy", "training.max_steps=4", "checkpoint.key_command=echo >> asked; cat ../old.key")
    runs = {"plain": "../a.npz", "here": "secret/a.npz", "store": f"file://{work}/secret/a.npz"}
    for name, path in runs.items():
        done = launch(*TRAIN, *job, f"run.dir={name}", f"data.path={path}", "run.local_ranks=2", cwd=work)
        assert done.returncode == 0, done.stderr
    assert len({summary(work / name)["weights_sha256"] for name in runs}) == 1
    assert Path("asked").read_text() == "\n" * len(runs)
    assert submit.main([*job, "data.path=secret/a.npz", "--dry-run"]) == 0
    assert launch("python", "-m", "hpctrain.plan", *job, "data.path=secret/a.npz", cwd=work).returncode == 0
    assert {*data_roots("npy", ["secret/a.npz"])} == {*work.glob("secret/*")}
    assert leaks(work, [done.stdout], inputs[0].tobytes()) == []
