"""Models of 512 MiB are trained, stopped, continued and exported by processes that have room for 64 to 256 MiB."""

from __future__ import annotations

import hashlib
import json
import shutil
import sys

import pytest
from safetensors import safe_open
from support.tiny_pretrained import save_model, write_jsonl


@pytest.mark.slow
@pytest.mark.parametrize("name", ["loop", "pretrained", "built-in"])
def test_results_are_those_of_one_process_without_a_limit(launch, repository, tmp_path, name):
    # glibc may reserve 64 MiB of addresses for a new thread, which the limit counts although they take no memory. So do
    # the stacks of torch's threads, whose number depends on the machine.
    env = {"PYTHONPATH": str(repository / "tests"), "MALLOC_ARENA_MAX": "1", "OMP_NUM_THREADS": "1"}

    def run(action, ranks=0):
        launcher = ["-m", "hpctrain.local", "-n", str(ranks)] * bool(ranks)
        command = sys.executable, *launcher, str(repository / "tests/support/programs/limited_memory.py"), action
        done = launch(*command, name, cwd=tmp_path, env=env, timeout=900)
        assert done.returncode == 0, done.stderr

    def summary(folder):
        return json.loads((tmp_path / folder / f"large-{name}" / "summary.json").read_text())

    if name == "pretrained":
        save_model(tmp_path / "small", "llama")
        save_model(tmp_path / "large", "llama", hidden_size=1024, intermediate_size=1024, num_hidden_layers=22)
        write_jsonl(tmp_path / "texts.jsonl", [{"text": f"w{number} w1"} for number in range(20)])
    run("stop", 7)
    assert summary("sharded")["steps"] == 1
    run("continue", 6)
    run("export")
    run("whole")
    found, wanted = summary("sharded"), summary("whole")
    assert (found["status"], found["steps"]) == ("completed", 2)
    assert wanted["final"]
    assert found["final"] == pytest.approx(wanted["final"], rel=1e-5)
    export = tmp_path / f"large-{name}.safetensors"
    if name == "built-in":
        digest = hashlib.sha256()
        with safe_open(export, "np") as exported:
            for weight in sorted(exported.keys()):
                values = exported.get_tensor(weight)
                digest.update(f"{weight} {values.dtype} {values.shape}\n".encode() + values.tobytes())
        assert digest.hexdigest() == found["weights_sha256"]
    else:
        assert (export / "model.safetensors" if name == "pretrained" else export).stat().st_size > 512 * 2**20
    shutil.rmtree(tmp_path)


@pytest.mark.slow
def test_a_tracked_state_is_saved_and_resumed_without_room_for_a_copy(launch, repository, tmp_path):
    def run(*arguments):
        program = str(repository / "tests/support/programs/limited_tracking.py")
        command = sys.executable, "-m", "hpctrain.local", "-n", "2", program, *arguments
        return launch(*command, cwd=tmp_path, env={"MALLOC_ARENA_MAX": "1", "OMP_NUM_THREADS": "1"}, timeout=300)

    first, resumed, copying = run("1"), run("2"), run("3", "copies")
    assert (first.returncode, resumed.returncode) == (0, 0), first.stderr + resumed.stderr
    assert "training waits while checkpoints are written" in first.stdout + first.stderr
    assert copying.returncode
    assert "there is no memory for the state of state" in copying.stderr
    assert sorted(path.name for path in (tmp_path / "run/checkpoints").iterdir()) == ["step-00000001", "step-00000002"]
