"""A resumed script finds its own files as an undisturbed one does, and no fold gets the state of another."""

import secrets
import shutil

import pytest
from support.histories.machine import check_histories
from support.histories.scripts import ScriptOperator
from support.lightning_launches import PROGRAMS, forked_launches

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("lightning files")]
SETTINGS = "run.resume=auto run.curves=false"
FIRST_IS_BEST = "finds {'epoch=0-step=2.ckpt': 2, 'last.ckpt': 2} [2, 2, 2]"


@pytest.fixture(scope="module")
def forked(tmp_path_factory):
    pytest.importorskip("lightning")
    modules = "lightning.pytorch.cli transformers.trainer"
    with forked_launches(tmp_path_factory.mktemp("requests"), MORE_MODULES=modules) as launches:
        yield launches


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


@pytest.fixture
def start(forked, project, tmp_path):
    def start(features, code=0, settings="", folder=project, ranks=1, **variables):
        variables = {"HPCTRAIN_SETTINGS": f"run.dir=run {SETTINGS} {settings}", "SCRATCH": str(tmp_path), **variables}
        words = [str(PROGRAMS / "lightning_files.py"), *features.split()]
        exit_code, output = forked(str(folder), ranks, True, variables, words)
        assert exit_code == code, output
        return output

    return start


def kept_files(project):
    return [*project.glob("run/script-files/fit-1/kept/*")]


def test_the_best_file_of_a_temporary_folder(start, project):
    start("temporary", 75, ranks=2, FAULT="SIGUSR1 3")
    for _ in ("resumed", "completed"):
        assert FIRST_IS_BEST in start("temporary", ranks=2)
    assert len(kept_files(project)) == 2


@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
def test_the_files_of_a_moved_project(start, project, tmp_path, move):
    start("two", 75, FAULT="SIGUSR1 5", ERRORS="2 3 1")
    move(project, tmp_path / "moved")
    found = "finds {'epoch=0-step=2.ckpt': 2, 'epoch=2-step=6.ckpt': 6, 'last.ckpt': 6} [6, 6, 2, 6]"
    assert found in start("two", folder=tmp_path / "moved", ERRORS="2 3 1")
    assert len(kept_files(tmp_path / "moved")) == 3


@pytest.mark.parametrize("features", ["", "named in_place"], ids=["by_epoch", "named"])
def test_a_lost_step_has_replaced_the_best_file(start, features):
    start(features, 75, FAULT="SIGUSR1 3")
    start(features, 1, FAULT="SIGKILL 5", ERRORS="1 0 3")  # as if a GPU had rounded in another way
    assert "'last.ckpt': 2} [2, 2, 2]" in start(features)


def test_the_file_of_a_lost_step_does_not_keep_its_name(start):
    start("named", 1, FAULT="SIGKILL 3", ERRORS="3 2 1")
    start("named", 75, FAULT="SIGUSR1 1", ERRORS="3 2 1")
    assert "finds {'best.ckpt': 6, 'last.ckpt': 6}" in start("named", ERRORS="3 2 1")


def test_an_encrypted_run_keeps_no_plain_file(start, project, tmp_path):
    (key := tmp_path / "run.key").write_text(secrets.token_hex(32))
    key.chmod(0o600)
    start("temporary", 75, f"checkpoint.key_file={key}", FAULT="SIGUSR1 3")
    assert kept_files(project)
    assert not any(b"state_dict" in file.read_bytes() for file in kept_files(project))
    assert FIRST_IS_BEST in start("temporary", 0, f"checkpoint.key_file={key}")


def test_a_restart_overwrites_only_its_own_config(start, project):
    start("config", 1, FAULT="SIGKILL 1")
    start("config", 75, ranks=2, FAULT="SIGUSR1 3", ERRORS="1 2 4")
    assert "to NOT exist" in start("config", 1, "run.dir=another")
    assert FIRST_IS_BEST in start("config", ranks=2)
    (project / "config.yaml").write_text("of another experiment")
    assert "to NOT exist" in start("config", 1, ranks=2)


def test_the_best_checkpoint_of_a_trainer_follows_a_move(forked, project, tmp_path):
    (project / "train.py").write_text("""
import os, signal, torch, transformers
class Counter(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.value = torch.nn.Parameter(torch.zeros(()))
    def forward(self, labels):
        if self.training and trainer.state.global_step == 1:
            os.kill(os.getpid(), signal.SIGUSR1)
        return {"loss": -self.value}
options = dict(eval_strategy="steps", eval_steps=1, save_steps=1, save_total_limit=1, max_steps=4, use_cpu=True)
options |= dict(metric_for_best_model="loss", greater_is_better=True, report_to=[], learning_rate=1.0)
samples = [{"labels": 0}] * 8
arguments = transformers.TrainingArguments(os.path.abspath("out"), **options)
trainer = transformers.Trainer(Counter(), arguments, train_dataset=samples, eval_dataset=samples)
trainer.train()
assert trainer.state.best_model_checkpoint == os.path.abspath("out/checkpoint-1")
assert os.path.isdir("out/checkpoint-1")
""")
    request = 1, True, {"HPCTRAIN_SETTINGS": f"run.dir=run {SETTINGS}"}, ["train.py"]
    assert forked(str(project), *request)[0] == 75
    project.rename(tmp_path / "moved")
    code, output = forked(str(tmp_path / "moved"), *request)
    assert code == 0, output


@pytest.fixture(params=["lightning", "transformers"])
def operator_class(forked, request):
    class Operator(ScriptOperator):
        library = request.param

        def launch(self, script, run_dir):
            variables = {"HPCTRAIN_SETTINGS": f"run.dir={run_dir} data.changed=accept {SETTINGS}"}
            code, output = forked(str(self.working_directory), 1, True, variables, [str(script)])
            print(self.plan, code, output)
            assert "Traceback" not in output
            return code

    return Operator


def test_histories_of_a_script_with_folds(operator_class):
    assert check_histories(operator_class, 0, 3, 3) >= 3


def test_a_fold_is_resumed_after_a_move_and_a_skipped_fold(operator_class):
    operator = operator_class()
    plan = {"loop": "names", "folders": "absolute", "skips": "result", "is_unseeded": False}
    operator.begin(plan, {"signal": "SIGUSR1", "after": 4})
    operator.move_the_project({"after": 0}, leaves_link=False)
    assert [(operator.project / name).read_text() for name in ("a.result", "b.result")] == ["3.0", "30.0"]
    operator.no_saved_step_is_repeated()
    operator.teardown()


@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_another_split_or_option_is_refused_but_other_ranks_and_paths_are_not(forked, project, library):
    for epochs, ranks, split, decay, refusal in [
        (1, 1, 0, 0.0, ""),
        (1, 1, 0, 0.5, "has changed weight_decay of"),
        (2, 1, 0, 0.5, "has changed weight_decay of"),
        (2, 1, 1, 0.0, "the data are not those of the checkpoint"),
        (2, 2, 0, 0.0, ""),
    ]:
        variables = {"HPCTRAIN_SETTINGS": f"run.dir=run {SETTINGS}", "EPOCHS": str(epochs), "SPLIT": str(split)}
        variables["DECAY"] = str(decay)
        code, output = forked(str(project), ranks, True, variables, [str(PROGRAMS / "split_data.py"), library])
        assert code == (2 if refusal else 0), output
        assert refusal in output
        assert "resume-other-samples" not in output
