"""Unchanged scripts with transformers' Trainer end as they do without hpctrain, wherever they are stopped."""

import json
import re
import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.archives import unpack

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("transformers scripts")]
TESTS = Path(__file__).parents[2]
BY_STEPS = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch"}
# The highest loss counts as the best, so that the best weights are not the last.
BEST = {"load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 1}
ONE_RANK = {"ranks": 1, "per_device_train_batch_size": 4}  # the same steps as on two
FSDP = {"fsdp": True, "fsdp_config": {"version": 2}}
SHARDED = {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}
FSDP_1 = {"version": 1, "sync_module_states": False, "state_dict_type": "SHARDED_STATE_DICT"}
CASES = {
    "steps": {**BY_STEPS, **BEST, "eval_on_start": True, "named": "last"},
    "workers": {**BY_EPOCH, **ONE_RANK, "features": "fork", "dataloader_num_workers": 2, "named": True},
    "by_length_shrinking": {"features": "shrinking", "train_sampling_strategy": "group_by_length", "signal": "SIGUSR1"},
    "own_loader": {"features": "own_loader fork", "dataloader_num_workers": 1, "signal": "SIGUSR1"},
    "stream": {"features": "stream", "max_steps": 7},
    "sharded_stream": {"features": "stream", "max_steps": 5, "accelerator_config": {"dispatch_batches": False}},
    "early": {**BY_STEPS, **BEST, "features": "early", "eval_steps": 1},
    "tied_bf16_three_ranks": {"features": "bert seeded_mlm", "bf16": True, "ranks": 3},
    "lora": {**BY_EPOCH, **BEST, **ONE_RANK, "features": "bert lora"},
    "persistent": {
        **BY_STEPS,
        **ONE_RANK,
        "features": "unmasked fork",
        "dataloader_num_workers": 1,
        "dataloader_persistent_workers": True,
    },
    "distilling": {"features": "distilling"},
    "mapped_calls": {**BY_STEPS, **BEST, **ONE_RANK, "features": "calls mapped", "num_train_epochs": 1},
    "own_state": {**BY_STEPS, **BEST, "features": "own_state shrinking", "save_only_model": True},
    "own_state_lora_calls": {**BY_STEPS, **BEST, "features": "own_state bert lora calls", "num_train_epochs": 1},
    "fsdp_full": {**BY_STEPS, **BEST, **FSDP, "features": "llama", "num_train_epochs": 1},
    "fsdp_sharded_calls": {**BY_STEPS, **BEST, **SHARDED, "features": "calls", "num_train_epochs": 1},
    "fsdp_lora": {**FSDP, "features": "llama lora", "num_train_epochs": 1},
    "fsdp_1_sharded": {"fsdp": True, "fsdp_config": FSDP_1},
}
STOPPED_ONCE = {"tied_bf16_three_ranks", "lora", "distilling", "own_state", "fsdp_lora", "fsdp_1_sharded"}


class ScriptFolder:
    """Starts the script in one folder."""

    def __init__(self, server, path, settings):
        self._server = server
        self._settings = settings
        self.path = path
        path.mkdir()

    def start(self, settings="", ranks=2, **arguments):
        request = [str(self.path), ranks, self._settings + settings, json.dumps(arguments)]
        print(json.dumps(request), file=self._server.stdin, flush=True)
        code = int(self._server.stdout.readline())
        self.output = (self.path / "output.txt").read_text()
        print(self.output)
        return code

    def read(self, name="result.json"):
        return json.loads((self.path / name).read_text())

    def seen(self):
        return sorted((self.path / "seen.txt").read_text().splitlines())

    def files(self, folder="out"):
        return sorted(file.relative_to(self.path) for file in (self.path / folder).rglob("*"))


@pytest.fixture(scope="module")
def server():
    command = [sys.executable, TESTS / "support/programs/forked_trainers.py"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


@pytest.fixture
def plain(server, tmp_path):
    return ScriptFolder(server, tmp_path / "plain", "")


@pytest.fixture
def adopted(server, tmp_path):
    return ScriptFolder(server, tmp_path / "adopted", "run.dir=run run.resume=auto run.curves=false ")


@pytest.mark.parametrize("case", CASES)
def test_a_stop_after_each_step_changes_nothing(plain, adopted, case):
    """One stop is enough for a case that is about what is saved, and not about when."""
    assert plain.start(**CASES[case]) == 0
    for step in range(1 if case in STOPPED_ONCE else sum(call["steps"] for call in plain.read())):
        assert adopted.start(**CASES[case], stops=[1]) == 75
        assert adopted.read("run/summary.json")["steps"] == step + 1
        assert "shares the global generator" not in adopted.output or "stream" in case
        differences = {*re.findall(r"(?:not (?:be )?exact|may change its results)\W+(.*?)\. ", adopted.output)}
        assert differences == ({"it differs in Disturbance.num_steps"} if step else set())
        assert "not finite" not in adopted.output
    assert adopted.start(**CASES[case], stops=[] if case in STOPPED_ONCE else [1]) == 0
    assert adopted.read("run/summary.json")["status"] == "completed"
    assert adopted.seen() == plain.seen()
    assert adopted.read() == plain.read()
    assert adopted.files() == plain.files()


def test_a_kill_and_the_loss_of_output_dir_lose_nothing(plain, adopted):
    case = CASES["steps"]
    assert plain.start(**case) == 0
    assert adopted.start("checkpoint.every_steps=1", **case, stops=[6], signal="SIGKILL") == 1
    for _ in ("resumed", "completed"):
        shutil.rmtree(adopted.path / "out")
        assert adopted.start(**case) == 0
        assert adopted.read() == plain.read()
        assert adopted.read("run/summary.json")["epochs"] == 2
    assert adopted.seen().count(plain.seen()[0]) == 1


def test_workers_of_an_evaluation_outlive_the_signal(adopted):
    """They start in Python's default way."""
    case = {**BY_EPOCH, "dataloader_num_workers": 2, "named": True, "per_device_eval_batch_size": 1}
    assert adopted.start(**case, stops=["evaluation"]) == 75
    assert adopted.read("run/summary.json")["steps"] == 4


@pytest.mark.parametrize(
    ("case", "shorter"),
    [
        ({**BY_EPOCH, **BEST, "num_train_epochs": 3, "features": "own_loader"}, {"num_train_epochs": 2}),
        ({**BY_EPOCH, **BEST, **ONE_RANK, "features": "own_state"}, {"num_train_epochs": 1}),
        ({**BY_EPOCH, **BEST, "features": "mapped"}, {"num_train_epochs": 1}),
        ({"max_steps": 7, "features": "stream"}, {"max_steps": 4}),
    ],
)
def test_a_completed_run_can_be_made_longer(plain, adopted, case, shorter):
    case = {**case, "lr_scheduler_type": "constant"}
    assert plain.start(**case) == adopted.start(**case | shorter) == adopted.start(**case) == 0
    assert adopted.seen() == plain.seen()
    for key in ("weights", "evaluations"):
        assert adopted.read()[0][key] == plain.read()[0][key]


@pytest.mark.parametrize("step", [1, 3])
def test_a_named_checkpoint_counts_only_at_the_first_start(plain, adopted, step):
    assert plain.start(save_strategy="steps", save_steps=1, seed=3) == 0
    named = str(plain.path / f"out/checkpoint-{step}")
    assert plain.start(named=named) == 0
    assert adopted.start(named=named, stops=[1]) == 75
    assert adopted.read("run/summary.json")["steps"] == step + 1
    assert adopted.start(named=named) == 0
    assert adopted.read() == plain.read()


def test_a_training_that_the_script_has_ended_goes_on_if_the_script_resumes_it(plain, adopted):
    case = {**ONE_RANK, "features": "unmasked", "save_strategy": "steps", "save_steps": 1}
    assert plain.start(**case) == adopted.start(**case, stops=["ends 2"]) == adopted.start(**case) == 0
    assert adopted.read()[0]["steps"] == 2
    assert adopted.start(**case, named="last") == 0
    assert adopted.seen() == plain.seen()
    assert adopted.read()[0]["weights"] == plain.read()[0]["weights"]


def test_early_stopping_is_final(adopted):
    assert adopted.start(**CASES["early"], named="last") == 0
    seen = adopted.seen()
    assert adopted.start(**CASES["early"], named="last") == 0
    assert adopted.seen() == seen


def test_other_ranks_need_the_same_global_batch(plain, adopted):
    assert plain.start(max_steps=2) == 0
    assert adopted.start(stops=[1], max_steps=2) == 75
    assert adopted.start(ranks=1, max_steps=2) == 2
    assert "8 samples on 2 ranks, and would now have 4 on 1" in adopted.output
    assert adopted.start(ranks=1, max_steps=2, gradient_accumulation_steps=4) == 0
    assert adopted.seen() == plain.seen()


def test_a_new_experiment_does_not_get_the_weights_of_a_finished_one(adopted):
    assert adopted.start(**ONE_RANK) == 0
    assert adopted.start(**ONE_RANK, learning_rate=1e-7) == 2
    assert "training 1 of this run is finished" in adopted.output


def test_another_model_is_refused(adopted):
    assert adopted.start(stops=[1]) == 75
    assert adopted.start(features="bert") == 2
    assert adopted.output.count("was begun with other arguments") == 1
    assert adopted.start("run.match_by_order=true", features="bert") == 2
    assert adopted.output.count("do not fit those of the checkpoint") == 1


def test_weights_that_are_not_finite_are_not_saved(plain, adopted):
    assert adopted.start("checkpoint.every_steps=1 checkpoint.keep=1", features="nan") not in (0, 75)
    assert "after step 3 the weights" in adopted.output
    assert adopted.start() == plain.start() == 0
    assert adopted.read() == plain.read()


def test_the_curves_get_losses_logs_and_evaluations(adopted):
    assert adopted.start("run.log_every=1", **BY_STEPS, logging_steps=1) == 0
    (result,) = adopted.read()
    rows = [json.loads(line) for line in (adopted.path / "run/metrics.jsonl").read_text().splitlines()]
    assert [row["loss"] for row in rows if "grad_norm" in row] == pytest.approx([loss for _, loss in result["logs"]])
    assert [row["test_loss"] for row in rows if "test_loss" in row] == [*result["evaluations"], result["loss"]]


def test_a_checkpoint_of_format_1_is_resumed(plain, adopted):
    unpack(Path(__file__).with_name("transformers_format_1.tar.xz"), adopted.path / "run")
    assert adopted.start() == plain.start() == 0
    assert adopted.seen() == [line for line in plain.seen() if int(line.split()[0]) >= 1]
    assert adopted.read()[0]["loss"] == pytest.approx(plain.read()[0]["loss"], rel=1e-4)  # processors round differently


@pytest.mark.parametrize(("number", "features"), [(2, "own_state"), (3, "distilling")])
@pytest.mark.every_case
def test_a_checkpoint_of_a_later_format_is_resumed(plain, adopted, number, features):
    """That of format 2 has a folder of the Trainer, and that of 3 a teacher outside the model."""
    archive = Path(__file__).with_name(f"transformers_format_{number}.tar.xz")
    unpack(archive, adopted.path / "run")
    case = {**ONE_RANK, "features": features}
    assert adopted.start(**case) == plain.start(**case) == 0
    assert adopted.seen() == [line for line in plain.seen() if int(line.split()[0]) >= 1]
    assert adopted.read()[0]["loss"] == pytest.approx(plain.read()[0]["loss"], rel=1e-4)


def test_a_subclass_resumes_from_format_1_and_then_saves_itself(adopted):
    unpack(Path(__file__).with_name("transformers_format_1.tar.xz"), adopted.path / "run")
    assert adopted.start(features="own_state") == 0
    assert min(adopted.seen()).startswith("1 ")
    assert (adopted.path / "run/checkpoints/step-00000006/transformers-1-last/checkpoint-6/scale.json").exists()


@pytest.mark.parametrize("sharding", [{}, SHARDED], ids=["subclass", "fsdp"])
def test_a_kill_in_the_trainers_save_and_a_move_lose_nothing(plain, adopted, sharding):
    case = {**sharding, "features": "own_state"}
    assert plain.start(**case) == 0
    assert adopted.start("checkpoint.every_steps=1", **case, stops=["save 3"]) == 1
    assert adopted.output.count("They get no snapshots in memory") == 1
    (adopted.path / "run").rename(adopted.path / "moved")
    damaged = next(adopted.path.glob("moved/checkpoints/step-00000002/*/*/scale.json"))
    damaged.write_text("[1]")
    assert adopted.start("run.dir=moved", **case) == 0
    assert "checkpoint of step 2 skipped" in adopted.output
    assert adopted.read() == plain.read()
    assert not [*adopted.path.glob("moved/checkpoints/.*")]


def test_fsdp_resumes_on_other_ranks_but_not_from_another_format(plain, adopted):
    case = {"features": "llama", "max_steps": 2, "per_device_train_batch_size": 3, "gradient_accumulation_steps": 1}
    assert plain.start(**case, **SHARDED) == 0
    assert adopted.start(**case, **SHARDED, stops=[1]) == 75
    assert adopted.start("run.match_by_order=true", **case, **FSDP) == 2
    assert "with FSDP 2 and SHARDED_STATE_DICT, and cannot be loaded with FSDP 2 and FULL" in adopted.output
    case["per_device_train_batch_size"] = 2
    assert adopted.start(**case, **SHARDED, ranks=3) == 0
    assert adopted.seen() == plain.seen()


def test_what_the_trainer_does_not_restore_is_named(adopted):
    assert adopted.start(features="own_state forgetful", stops=[1]) == 75
    assert adopted.start(features="own_state forgetful") == 0
    assert "the Trainer has not restored the learning rates and the optimizer's state" in adopted.output


def test_a_subclass_that_only_saves_gets_the_checkpoints_of_the_run(adopted):
    assert adopted.start(**ONE_RANK, features="only_saves", max_steps=1) == 0
    assert not [*adopted.path.glob("run/checkpoints/*/*/")]


def test_an_encrypted_run_gets_no_files_of_the_trainer(adopted, tmp_path):
    key = tmp_path / "run.key"
    key.write_text(secrets.token_hex(32))
    key.chmod(0o600)
    assert adopted.start(f"checkpoint.key_file={key}", features="own_state", max_steps=1) == 0
    assert "not be exact, because LoadingTrainer._load_optimizer_and_scheduler may load" in adopted.output
    assert adopted.start(f"checkpoint.key_file={key} run.dir=sharded", **FSDP, max_steps=1) == 0
    assert "cannot save a Trainer with FSDP in an encrypted run" in adopted.output
    assert not [*adopted.path.glob("*/checkpoints/*/*/")]


def test_what_cannot_be_saved_is_a_plain_script(adopted):
    assert adopted.start(auto_find_batch_size=True) == 0
    assert "cannot save a Trainer with auto_find_batch_size" in adopted.output
    summary = adopted.read("run/summary.json")
    assert (summary["trainer"], summary["steps"]) == ("torch", 6)


def test_without_a_private_name_the_script_is_a_plain_loop(plain, adopted):
    assert adopted.start(features="lost_name") == plain.start() == 0
    warning = "has no transformers.trainer.Trainer._globalstep_last_logged"
    assert adopted.output.count(warning) == 2  # the end repeats it
    assert "the script resumes only from its own files" in adopted.output
    summary = adopted.read("run/summary.json")
    assert (summary["trainer"], summary["steps"]) == ("torch", 6)
    assert adopted.read() == plain.read()


def test_an_encrypted_run_resumes_from_its_backup(plain, adopted, tmp_path):
    key = tmp_path / "run.key"
    key.write_text(secrets.token_hex(32))
    key.chmod(0o600)
    settings = f"checkpoint.key_file={key} checkpoint.backup={tmp_path / 'backup'}"
    assert adopted.start(f"{settings} training.max_steps=2") == 0
    assert "does not encrypt or back up the Trainer's own files in out" in adopted.output
    shutil.rmtree(adopted.path / "run")
    assert adopted.start(f"{settings} training.max_steps=100") == plain.start() == 0
    assert (adopted.seen(), adopted.read()) == (plain.seen(), plain.read())
