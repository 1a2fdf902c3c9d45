"""The page "NumPy and CuPy", in an environment without torch: its commands work, and any mesh learns the same."""

import re
import textwrap
from functools import partial
from pathlib import Path

import pytest
from support.run_files import metric_lines, summary

from hpctrain import new
from hpctrain.base.notes import warning_ids

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "numpy.md").read_text()
EXAMPLES = ("mpi4py_loop", "numpy_loop", "own_layer", "numpy_stages")
STOPPED = "python", str(ROOT / "tests" / "support" / "programs" / "stopped_at_step.py")
JOB = "python", "-m", "hpctrain.train", "model.factory=own_layer:network", "model.engine=numpy"


@pytest.fixture
def run(launch, mpich_venv, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in EXAMPLES:
        assert new.main(["example", name]) == 0
    return partial(launch, venv=mpich_venv, cwd=tmp_path, timeout=300)


def logged(folder, key):
    return [line[key] for line in metric_lines(Path(folder)) if key in line]


def test_the_code_on_the_page_is_that_of_the_examples():
    examples = "".join((ROOT / "examples" / f"{name}.py").read_text() for name in EXAMPLES)
    blocks = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    others = [block for block in blocks if not any(textwrap.indent(block, " " * n) in examples for n in (0, 4, 8))]
    # tests/unit/nn/test_nn_page.py runs these two classes.
    others = [block for block in others if not re.search(r"^class (Kept|TiedHead)\b", block, re.MULTILINE)]
    assert others == ['world.all_reduce(gradient, algorithm="ring")\n']


def test_the_commands_of_the_page_work_without_torch(run):
    assert run("python", "-c", "import torch").returncode
    for block in re.findall(r"```sh runnable\n(.*?)```", PAGE, re.DOTALL):
        for command in block.splitlines():
            assert run("sh", "-c", command).returncode == 0, command
    for name in ("numpy_loop", "numpy_stages", "own"):
        assert not warning_ids(summary(Path("runs", name)))
        assert logged(f"runs/{name}", "test_accuracy")[-1] > 0.8


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("script", "first"), [("numpy_loop.py", ()), ("numpy_stages.py", ("--stages", "2"))])
def test_a_script_that_is_stopped_on_four_ranks_ends_on_three_as_one_process_does(run, script, first):
    command, run = (script, "--epochs", "2"), partial(run, env={"HPCTRAIN_SETTINGS": "run.log_every=1"})
    assert run("python", *command, "--dir", "alone").returncode == 0
    assert run(*STOPPED, "17", *command, *first, "--dir", "stopped", ranks=4).returncode == 75
    assert len(logged("stopped", "loss")) == 17
    assert run("python", *command, "--dir", "stopped", ranks=3).returncode == 0
    assert logged("stopped", "loss") == pytest.approx(logged("alone", "loss"), rel=1e-4)
    assert logged("stopped", "test_accuracy") == pytest.approx(logged("alone", "test_accuracy"))
    assert not warning_ids(summary(Path("stopped")))


@pytest.mark.slow
def test_later_commands_rebuild_the_model_of_a_job_and_notice_an_edit(run):
    assert run(*JOB, "parallel.pipeline=2", "training.epochs=1", "run.dir=own", ranks=2).returncode == 0
    assert f"{logged('own', 'test_loss')[-1]:.4f}" in run("hpctrain", "evaluate", "own").stdout
    assert "stage 1" in run("hpctrain", "plan", *JOB[3:], "parallel.pipeline=2", "--ranks", "4").stdout
    program = "import hpctrain, numpy; print(hpctrain.load_model('own').predict(numpy.ones((3, 8, 8))).shape)"
    loaded = run("python", "-c", program)
    assert (loaded.stdout, loaded.stderr) == ("(3,)\n", "")

    layer = Path("own_layer.py")
    layer.write_text(layer.read_text().replace("+= (gradient * x)", "+= (2 * gradient * x)"))
    assert run(*JOB, "training.epochs=2", "run.dir=own", "run.resume=auto", ranks=2).returncode == 0
    assert warning_ids(summary(Path("own"))) == {"resume-edited-code"}
    layer.write_text(layer.read_text().replace("return x * self.gain.value, x", "return 2 * x * self.gain.value, x"))
    refused = run("hpctrain", "evaluate", "own")
    assert refused.returncode == 2
    assert "own_layer.py" in refused.stderr
    layer.write_text(layer.read_text().replace("width=128", "width=9"))
    assert '"1.bias" is (9,) in the model, but (128,) in its checkpoint' in run("python", "-c", program).stderr
