"""Lightning scripts with sharded models are stopped and resumed, and end as they do without hpctrain.

ModelParallelStrategy runs on CPUs. FSDPStrategy, the feature "flat", needs the emulated GPUs.
"""

import json
import os
from importlib.util import find_spec

import pytest
from support.lightning_launches import PROGRAMS, forked_launches

from hpctrain.checkpoint.__main__ import main as checkpoint_command

pytestmark = [
    pytest.mark.xdist_group("sharded lightning"),
    pytest.mark.skipif(not find_spec("lightning"), reason="needs Lightning"),
]
slow = pytest.mark.slow

SCRIPT = str(PROGRAMS / "lightning_sharded_script.py")
BATCH = "trains a batch"


@pytest.fixture(scope="module")
def on_cpus(tmp_path_factory):
    with forked_launches(tmp_path_factory.mktemp("requests")) as forked:
        yield forked


@pytest.fixture(scope="module")
def on_gpus(tmp_path_factory, emulated_gpus):
    with forked_launches(tmp_path_factory.mktemp("requests"), **emulated_gpus) as forked:
        yield forked


@pytest.fixture
def start(request, tmp_path):
    def start(features="", code=0, settings="", ranks=2, folder=tmp_path, is_adopted=True, **variables):
        forked = request.getfixturevalue("on_gpus" if "flat" in features else "on_cpus")
        variables["HPCTRAIN_SETTINGS"] = f"run.dir=run run.resume=auto run.curves=false {settings}"
        exit_code, output = forked(str(folder), ranks, is_adopted, variables, [SCRIPT, *features.split()])
        assert exit_code == code, output
        return output

    return start


@pytest.fixture
def undisturbed(start, tmp_path):
    def undisturbed(features=""):
        (tmp_path / "plain").mkdir()
        start(features, folder=tmp_path / "plain", is_adopted=False)
        return results(tmp_path / "plain")

    return undisturbed


def on_emulator(*values):
    """A case with "flat": FSDP 1 needs GPUs."""
    return pytest.param(*values, marks=pytest.mark.older_torch)


def results(folder):
    texts = [file.read_text() for file in sorted(folder.glob("result-*"))]
    assert texts
    return texts


def test_a_kill_in_a_save_goes_back_to_the_one_before(start, undisturbed, tmp_path):
    output = start("", 1, "checkpoint.every_steps=2", FAULT="SIGKILL save 3")  # after steps 2 and 3, and in 4
    assert output.count("because ModelParallelStrategy shards the state") == 1
    assert "may not be exact" not in output
    assert start().count(BATCH) == 3
    assert results(tmp_path) == undisturbed()
    assert not [*tmp_path.glob("run/checkpoints/.library*")]


@slow
@pytest.mark.parametrize(
    "features",
    ["sgd full", "average", "tensor", "manual", on_emulator("flat full"), on_emulator("flat bf16 own_files")],
)
def test_stops(start, undisturbed, tmp_path, features):
    expected = undisturbed(features)
    assert ("may not be exact" in start(features, 75, FAULT="SIGUSR1 train 2")) == (features == "average")
    start(features, 75, FAULT="SIGTERM train 2")
    assert start(features).count(BATCH) == (8 if "tensor" in features else 2)
    assert results(tmp_path) == expected
    assert json.loads((tmp_path / "run/summary.json").read_text())["batch_size"] == (2 if "tensor" in features else 4)


@slow
@pytest.mark.parametrize(("features", "batches"), [("accumulate", 3), on_emulator("accumulate flat", 4)])
def test_a_stop_in_a_validation_between_accumulated_batches(start, undisturbed, tmp_path, features, batches):
    assert start(features, 75, FAULT="SIGTERM validation 1").count(BATCH) == batches
    assert start(features).count(BATCH) == 12 - batches
    assert results(tmp_path) == undisturbed(features)


@slow
@pytest.mark.parametrize("features", ["folds", on_emulator("folds flat")])
def test_no_fit_is_repeated(start, undisturbed, tmp_path, features):
    expected = undisturbed(features)
    start(features, 75, "checkpoint.keep=1", FAULT="SIGTERM train 8")
    for batches in (4, 0):
        assert start(features, settings="checkpoint.keep=1").count(BATCH) == batches
        assert results(tmp_path) == expected


@slow
def test_a_completed_run_gets_more_epochs(start, undisturbed, tmp_path, capsys):
    start()
    assert start("longer").count(BATCH) == 3
    assert results(tmp_path) == undisturbed("longer")
    assert checkpoint_command(["export", str(tmp_path / "run"), str(tmp_path / "model.safetensors")]) == 2
    assert "lightning-1" in capsys.readouterr().err


@slow
@pytest.mark.parametrize("features", ["", "full", on_emulator("flat")])
def test_another_number_of_ranks_loads_the_same_weights(start, tmp_path, features):
    start(features, 75, ranks=1, FAULT="SIGTERM train 2")
    assert "epoch 0 begins again" in start(features)
    heads = [json.loads(text)[0][-4] for text in results(tmp_path)]
    assert BATCH not in start(features, ranks=1)
    assert json.loads(results(tmp_path)[0])[0][-4] == heads[0]


@slow
@pytest.mark.parametrize("features", ["", on_emulator("flat")])
def test_nan_in_the_shard_of_one_rank_is_not_saved(start, undisturbed, tmp_path, features):
    assert "not finite" in start(features, 1, "checkpoint.every_steps=1 checkpoint.keep=1", FAULT="nan weights 2")
    assert start(features).count(BATCH) == 5
    assert results(tmp_path) == undisturbed(features)


@slow
def test_a_full_disk_and_another_strategy_are_named(start):
    output = start("", 1, "checkpoint.every_steps=1", FAULT="full save 2")
    assert "No space left on device. Earlier checkpoints are not affected" in output
    assert "was saved with ModelParallelStrategy, and cannot be resumed with an unsharded one" in start("ddp", 2)
    assert start().count(BATCH) == 5


@slow
def test_an_encrypted_run_gets_no_plain_weights(start, tmp_path):
    (tmp_path / "key").write_text(os.urandom(32).hex())
    (tmp_path / "key").chmod(0o600)
    assert "Lightning would write it unencrypted" in start(settings="checkpoint.key_file=key")
    assert not [*tmp_path.rglob("*.ckpt")]
