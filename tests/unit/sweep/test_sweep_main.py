"""What a sweep decides before it starts a run."""

import re
import shutil
import sys
from pathlib import Path

import pytest

from hpctrain import submit
from hpctrain.launch.interpreter import Interpreter
from hpctrain.launch.step_gpus import StepGpus
from hpctrain.sweep.__main__ import main
from hpctrain.sweep.bind import gpu_variables, share
from hpctrain.sweep.slots import slots_of


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    shutil.copytree(Path(__file__).with_name("format_1"), tmp_path / "old")
    (tmp_path / "plain.py").write_text("print(1)")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "say what to sweep"),
        ("--over optimizer.lr=0.1,fast", "with optimizer.lr=fast"),
        ("--over optimizer.lrr=0.1", "did you mean optimizer.lr"),
        ("--over optimizer.lr=0.1,", "write section.key=value"),
        ("--over optimizer.lr=0.1,1e-1", "is the same run"),
        ("--over run.seed=0 --over run.seed=1", "given twice"),
        ("--over run.dir=a,b", "cannot be swept"),
        ("--over run.seed=0 run.dir=a", "omit run.dir=a"),
        ("--over data.path=s3://me:secret@store/a", "contains credentials"),
        ("old/job.toml --over parallel.pipeline=1,2", "with parallel.pipeline=2 --ranks-per-run 1"),
        ("--over run.seed=0 --ranks-per-run 3", "must divide the 2 ranks"),
        ("--over run.seed=0 --out .", "is occupied"),
        ("--over run.seed=0 --out old/job.toml", "is occupied"),
        ("--over run.seed=0 --launcher absent", "is not found"),
        ("--over run.seed=0,1 -- plain.py", "plain.py --seed {run.seed}"),
        ("--over a=0,1+b=2 -- plain.py {a} {b}", "the same placeholders"),
        ("old/job.toml training.epochs=2 --over run.seed=0 --out old", "training.epochs was 1, and is 2"),
    ],
)
def test_bad_input_changes_nothing(words, message, capsys):
    before = {path: path.stat().st_mtime_ns for path in Path().rglob("*")}
    assert main(["--ranks=2", "--out=new", *words.split()]) == 2
    assert message in capsys.readouterr().err
    assert {path: path.stat().st_mtime_ns for path in Path().rglob("*")} == before


def test_a_stored_run_is_found_in_a_larger_grid(capsys):
    words = "old/job.toml run.log_every=3 --over optimizer.lr=2e-2 --over run.seed=1,0 --ranks 2 --out old --dry-run"
    assert main(words.split()) == 0
    assert capsys.readouterr().out == "002-lr-0.02_seed-1  waiting\n001-lr-0.02  unfinished\n"


@pytest.mark.parametrize(("text", "message"), [("{", "damaged"), ('{"format": 3}', "install a newer")])
def test_an_unreadable_record_is_refused(text, message, capsys):
    Path("old/sweep.json").write_text(text)
    assert main(["--over=run.seed=0", "--ranks=1", "--out=old"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--array 0-3", "does not work with --over"),
        ("--nodes 3 --ranks-per-node 4 --ranks-per-run 3", "must divide the 4 ranks of a node"),
        ("--out old training.epochs=2", "another job"),
    ],
)
def test_submit_refuses_before_the_queue(words, message, capsys):
    assert submit.main(["old/job.toml", "--over=run.seed=0,1", "--dry-run", *words.split()]) == 2
    assert message in capsys.readouterr().err


def test_slots_divide_nodes_cores_and_gpus():
    assert [(*slot.nodes, slot.part) for slot in slots_of(8, 2, "ab")] == [("a", 0), ("b", 0), ("a", 1), ("b", 1)]
    assert [slot.nodes for slot in slots_of(8, 4, "abcd")] == [("a", "b"), ("c", "d")]
    assert [share("abcdefg", part, 3) for part in range(3)] == ["ab", "cd", "ef"]
    assert [share("ab", part, 4) for part in range(4)] == ["a", "a", "b", "b"]
    rocr = {"ROCR_VISIBLE_DEVICES": "2,3"}
    assert gpu_variables(rocr, 1, 2) == {"ROCR_VISIBLE_DEVICES": "3"}
    within_rocr = {"CUDA_VISIBLE_DEVICES": "1", "HIP_VISIBLE_DEVICES": "1"}  # torch for ROCm counts by the second
    assert gpu_variables({**rocr, "CUDA_VISIBLE_DEVICES": "0,1"}, 1, 2) == within_rocr
    assert gpu_variables({"CUDA_VISIBLE_DEVICES": ""}, 1, 2) == {"CUDA_VISIBLE_DEVICES": ""}


@pytest.mark.parametrize(("options", "code"), [("", 2), ("--python=python3", 0), ("--site=image.toml", 0)])
def test_only_ranks_with_this_python_are_judged_by_its_packages(options, code):
    Path("image.toml").write_text('enter = "apptainer exec image.sif"')
    Path("plain.py").write_text("import only_in_the_image")
    words = f"--ranks=1 --out=new --dry-run {options}"
    assert main(f"{words} --over=n=1,2 -- plain.py {{n}}".split()) == code
    assert main(f"{words} --over=run.seed=1,2 model.factory=only_in_the_image:build".split()) == code


def test_submit_shows_a_container_the_paths_of_all_runs(tmp_path_factory, capsys):
    first, second, out = (tmp_path_factory.mktemp(name) for name in ("first", "second", "out"))
    Path("image.sif").touch()
    words = f"--container=image.sif --over=data={first},{second} --out={out}/new --dry-run -- plain.py {{data}}"
    assert submit.main(words.split()) == 0
    script = capsys.readouterr().out
    assert all(f"--bind {folder})" in script for folder in (first, second, out))
    assert re.search(r"-m hpctrain.sweep .* --enter ", script)


@pytest.mark.parametrize(
    ("launcher", "interpreter", "python"),
    [
        ("srun --gpus-per-task=1", Interpreter(enter=("shifter",)), sys.executable),
        ("srun --environment=torch", Interpreter(python=("python3",)), "python3"),
    ],
)
def test_a_run_is_bound_by_a_python_that_its_launcher_can_start(launcher, interpreter, python):
    command = slots_of(2, 1, "a")[1].supervisor(launcher.split(), interpreter, StepGpus(per_node=2))
    assert command[-1].endswith(f" --gpus-per-node=2 {python} -m hpctrain.sweep.bind 1 2")
    assert "--gpus-per-task" not in command[-1]
    assert command[-2] in ("--enter=shifter", "--python=python3")


@pytest.mark.parametrize("command", [submit.main, lambda words: main(["--ranks=1", *words])])
def test_data_may_lie_in_the_image(command, capsys):
    words = ["data.source=csv", "--over=data.path=/image/a.csv,/image/b.csv", "--out=new", "--dry-run"]
    assert command(words) == 2
    assert command([*words, "--enter=apptainer exec image.sif"]) == 0
    assert "/image/b.csv is not found here" in capsys.readouterr().err


@pytest.mark.parametrize(("settings", "is_open"), [("", False), ("run.private=false", True)])
def test_a_sweep_is_as_private_as_the_data_of_each_run(monkeypatch, settings, is_open):
    monkeypatch.setattr("hpctrain.sweep.__main__._run", lambda *_: 0)
    Path("ward.csv").write_text("dose,label\n1.5,ill\n2.5,well\n")
    Path("ward.csv").chmod(0o600)
    words = f"data.source=csv model.kind=mlp {settings} --over data.path=ward.csv --ranks=1 --out=new"
    assert main(words.split()) == 0
    assert bool(Path("new").stat().st_mode & 0o077) == is_open
