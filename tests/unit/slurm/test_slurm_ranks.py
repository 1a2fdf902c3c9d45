"""What the ranks of a Slurm job make of its GPUs, of a requeue, and of another launcher's warning."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from hpctrain.job.load import load_job
from hpctrain.launch.environment import job_has_gpus, slurm_memory_bytes
from hpctrain.run import missing_gpu
from hpctrain.run.start.load import load_continued

ON_GPUS = {"SLURM_JOB_ID": "7", "SLURM_GPUS_ON_NODE": "1", "CUDA_VISIBLE_DEVICES": "9"}  # no machine has that one
JOB = ("-m", "hpctrain.train", "model.kind=mlp", "training.max_steps=1", "run.curves=false")
UNCHANGED = "import torch\nw = torch.ones(1, requires_grad=True)\nw.sum().backward()\ntorch.optim.SGD([w]).step()\n"
LOOP = """
import json, os, signal, sys, time
import hpctrain

class Count:
    value = 0
    def state_dict(self): return {"value": self.value}
    def load_state_dict(self, state): self.value = state["value"]

def tell(*words):
    print(*words, file=open("told", "a"))

def saved():
    return [name for name in sorted(os.listdir("run/checkpoints")) if name.startswith("step-")][-1:]

def train(warn):
    with hpctrain.Run("loop", "run.curves=false", dir="run") as run:
        import torch
        count = Count()
        run.track(count=count, model=torch.nn.Linear(1, 1))
        tell("begins", run.num_steps, count.value)
        for step in run.steps(8):
            count.value += 1
            warn(step)
            run.step(loss=1.0)
    return count.value
"""


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def python(*words, **variables):
    environment = {**os.environ, **variables}
    return subprocess.run([sys.executable, *words], env=environment, capture_output=True, text=True, timeout=240)


def told():
    return Path("told").read_text().splitlines()


def status():
    return json.loads(Path("run/summary.json").read_text())["status"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (JOB, 2, "this Slurm job holds GPUs, but torch does not find one"),
        ((*JOB, "run.device=cpu"), 0, ""),
        ((*JOB, "model.engine=numpy"), 0, "holds GPUs that stay idle, because it computes with NumPy"),
        (("-m", "hpctrain.adopt", "unchanged.py"), 0, "holds GPUs that stay idle, because torch does not find one"),
        (("-c", "import torch, hpctrain\nwith hpctrain.Run('loop'): pass"), 2, "this Slurm job holds GPUs"),
    ],
    ids=["job", "on cpus", "numpy", "unchanged", "loop"],
)
def test_a_job_with_gpus_does_not_train_on_cpus_unnoticed(words, code, message):
    Path("unchanged.py").write_text(UNCHANGED)
    done = python(*words, **ON_GPUS)
    output = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == code, output
    assert message in output
    assert ("holds GPUs" in output) == bool(message)


@pytest.mark.parametrize(
    ("variables", "has_gpus"),
    [
        ({}, False),
        ({"SLURM_GPUS_ON_NODE": "4"}, True),
        ({"SLURM_GPUS_ON_NODE": "4", "CUDA_VISIBLE_DEVICES": ""}, False),
        ({"SLURM_GPUS_ON_NODE": "4", "HPCTRAIN_JOB_HAS_GPUS": "0"}, False),
        ({"HPCTRAIN_JOB_HAS_GPUS": "1", "CUDA_VISIBLE_DEVICES": ""}, True),
    ],
)
def test_whether_a_job_has_gpus(variables, has_gpus):
    assert job_has_gpus(variables) == has_gpus


def test_a_loop_whose_gpus_another_library_uses_is_not_refused(monkeypatch):
    monkeypatch.setenv("HPCTRAIN_JOB_HAS_GPUS", "1")
    monkeypatch.setitem(sys.modules, "jax", object())
    missing_gpu.refuse_cpu("auto")
    assert missing_gpu.notes_on_idle_gpus("auto", is_adopted=False) == []


@pytest.mark.parametrize(
    ("cuda", "hip", "device", "variables", "cause"),
    [
        (None, None, "/dev/nvidiactl", {}, "built for CPUs only"),
        ("13.0", None, "/dev/kfd", {}, "install one for ROCm"),
        (None, "7.1", "/dev/nvidiactl", {}, "install one for CUDA"),
        ("13.0", None, "/dev/nvidiactl", {"CUDA_VISIBLE_DEVICES": ""}, "CUDA_VISIBLE_DEVICES='' hides all"),
        ("13.0", None, "/dev/nvidiactl", {"APPTAINER_CONTAINER": "a.sif"}, "add --nv"),
        ("13.0", None, "/dev/nvidiactl", {}, "it says: the driver is too old"),
    ],
)
def test_the_likely_cause(monkeypatch, cuda, hip, device, variables, cause):
    def init():
        raise RuntimeError("the driver is\ntoo old.")

    monkeypatch.setattr(torch.version, "cuda", cuda)
    monkeypatch.setattr(torch.version, "hip", hip)
    monkeypatch.setattr(torch.cuda, "init", init)
    monkeypatch.setattr(missing_gpu, "_has_cuda_driver", lambda: False)
    monkeypatch.setattr(missing_gpu.Path, "exists", lambda path, **_: str(path) == device)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert cause in missing_gpu.likely_cause()


def test_memory_for_each_gpu_counts():
    assert slurm_memory_bytes({"SLURM_MEM_PER_GPU": "1024", "SLURM_GPUS_ON_NODE": "4"}) == 4 * 2**30


def test_a_data_path_gets_the_variables_of_the_job_unless_it_exists_as_written(monkeypatch, tmp_path):
    monkeypatch.setenv("SLURM_TMPDIR", str(tmp_path))
    (tmp_path / "a.csv").touch()
    settings = ["data.source=csv", "model.kind=mlp", "data.path=$SLURM_TMPDIR/a.csv"]
    assert load_job(None, settings).data.path == f"{tmp_path}/a.csv"
    Path("$SLURM_TMPDIR").mkdir()
    Path("$SLURM_TMPDIR/a.csv").touch()
    assert load_job(None, settings).data.path == "$SLURM_TMPDIR/a.csv"


@pytest.mark.parametrize(
    ("restarts", "settings", "advice"),
    [
        ("1", [], "set run.resume=auto and run.dir=runs/$SLURM_JOB_ID"),
        ("1", ["run.dir=new"], "set run.resume=auto"),
        ("1", ["run.dir=new", "run.resume=auto"], ""),
        ("0", [], ""),
    ],
)
def test_a_requeued_job_that_begins_again_names_the_setting(monkeypatch, restarts, settings, advice):
    monkeypatch.setenv("SLURM_RESTART_COUNT", restarts)
    notes = [note for note in load_continued(None, settings).notes if "begins again at step 0" in note]
    assert [note.partition("To resume after a requeue, ")[2] for note in notes] == [advice] * bool(advice)


def test_a_requeued_job_without_a_checkpoint_says_so_and_one_with_it_resumes():
    job = (*JOB, "model.engine=numpy", "run.dir=run", "run.resume=auto")
    kill = "import os, runpy, hpctrain.run.step_end as s; s.StepEnd.save = lambda *_, **__: os._exit(9)"
    assert python("-c", f"{kill}; runpy.run_module('hpctrain.train', run_name='__main__')", *job[2:]).returncode == 9
    outputs = [" ".join(python(*job, SLURM_RESTART_COUNT="1").stdout.split()) for _ in range(2)]
    assert "because it had no checkpoint" in outputs[0]
    assert ["[WARNING began-again]" in output for output in outputs] == [True, False]  # each end repeats the text


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("action", "code", "end"),
    [("pass", 0, "completed"), ("sys.exit(255)", 255, "preempted"), ("sys.exit()", 0, "preempted")],
)
def test_a_handler_of_sigusr2_is_called_after_a_save_and_decides_whether_the_run_goes_on(action, code, end):
    script = f"""{LOOP}
def handler(*_):
    tell("called", *saved())
    {action}
signal.signal(signal.SIGUSR2, handler)
train(lambda step: step == 2 and os.kill(os.getpid(), signal.SIGUSR2))
assert signal.getsignal(signal.SIGUSR2) is handler
"""
    assert (python("-c", script).returncode, status()) == (code, end)
    assert told() == ["begins 0 0", "called step-00000003"]


def test_a_handler_does_not_wait_for_a_first_step_or_beyond_the_time_limit_and_no_worker_calls_it():
    script = f"""{LOOP}
from hpctrain.services import foreign_handlers
foreign_handlers._SECONDS_OF_ONE_WARNING = 0
def warn(step):
    if step == 0 and os.fork() == 0:
        os.kill(os.getpid(), signal.SIGUSR2)
        os._exit(0)
    for number in {{0: [signal.SIGUSR2], 2: [signal.SIGUSR2, signal.SIGTERM]}}.get(step, []):
        os.kill(os.getpid(), number)
        tell("after", number.name)
signal.signal(signal.SIGUSR2, lambda *_: tell("called"))
train(warn)
"""
    assert python("-c", script).returncode == 75
    assert told()[1:] == ["called", "after SIGUSR2", "after SIGUSR2", "called", "after SIGTERM"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", [signal.SIGUSR2.name, signal.SIGUSR1.name])
def test_submitit_requeues_a_run_that_has_saved(name):
    Path("loop.py").write_text(f"""{LOOP}
import submitit
class Training(submitit.helpers.Checkpointable):
    def __call__(self):
        return train(lambda step: step == 2 and os.kill(os.getpid(), signal.{name}))
    def checkpoint(self):
        tell("requeued", *saved(), json.load(open("run/summary.json"))["status"])
        return super().checkpoint()
""")
    submit = "import loop, submitit; e = submitit.LocalExecutor('logs'); e.update_parameters(timeout_min=4); "
    done = python("-c", submit + "print(e.submit(loop.Training()).result())", SUBMITIT_PREEMPT_SIGNAL=name[3:])
    assert done.stdout == "8\n", done.stderr
    assert told() == ["begins 0 0", "requeued step-00000003 preempted", "begins 3 3"]
