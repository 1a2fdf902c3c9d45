"""What the runs of a study and of a sweep do to the files that a script writes, and to the order of its sets."""

import subprocess
import sys

import pytest

SCRIPT = """
import os, sys
import hpctrain

if not os.path.exists("download.txt"):
    open("download.txt", "w").write("data")
with hpctrain.Run("line", "run.curves=false") as run:
    print("order", *set("abcdefghijkl"))
    for _ in run.steps(20):
        run.step()
        for name in ("weights.txt", f"step-{run.num_steps}.txt"):
            with open(name, "w") as file:
                print(run.num_steps, sys.argv[1:], file=file)
"""


@pytest.fixture
def here(tmp_path):
    (tmp_path / "line.py").write_text(SCRIPT)
    return {"cwd": tmp_path, "env": {"PYTHONHASHSEED": ""}, "timeout": 200}


def order_with_seed_0():
    code = 'print("order", *set("abcdefghijkl"))'
    return subprocess.check_output([sys.executable, "-S", "-c", code], env={"PYTHONHASHSEED": "0"}, text=True)


def test_a_study_leaves_the_trained_weights_and_keeps_downloads(launch, here, tmp_path):
    (tmp_path / "weights.txt").write_text("trained")
    done = launch(
        *["hpctrain", "study", "--ranks", "1", "--steps", "12", "--repeats", "1", "--out", "scaling", "--", "line.py"],
        **here,
    )
    assert done.returncode == 0
    assert (tmp_path / "weights.txt").read_text() == "trained"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["download.txt", "line.py", "scaling", "weights.txt"]
    assert not [*tmp_path.glob("scaling/.files-*")]
    assert order_with_seed_0() in next(tmp_path.glob("scaling/logs/*")).read_text()


def test_a_sweep_fails_if_its_runs_write_one_file(launch, here, tmp_path):
    done = launch(
        *["hpctrain", "sweep", "--over", "lr=1,2", "--ranks", "1", "--out", "rates", "--", "line.py", "{lr}"], **here
    )
    assert done.returncode == 1
    assert "001-lr-1 and 002-lr-2 have all written step-1.txt and 20 other files" in done.stderr
    assert all(order_with_seed_0() in log.read_text() for log in tmp_path.glob("rates/logs/*"))


@pytest.mark.parametrize(("command", "seed"), [("hpctrain train", ""), ("python -m hpctrain.train", "7")])
def test_a_command_that_loads_code_has_the_hash_seed_0_or_that_of_the_user(launch, tmp_path, command, seed):
    (tmp_path / "model.py").write_text("import os, sys\nprint(hash('oak'), os.environ['PYTHONHASHSEED'])\nsys.exit()")
    settings = "model.factory=model:make", "model.engine=numpy"
    done = launch(*command.split(), *settings, cwd=tmp_path, env={"PYTHONHASHSEED": seed})
    oak = subprocess.check_output([sys.executable, "-Sc", "print(hash('oak'))"], env={"PYTHONHASHSEED": seed or "0"})
    assert f"{int(oak)} {seed or 0}\n" in done.stdout
