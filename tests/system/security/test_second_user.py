"""What the account `nobody` can do with the files, the rendezvous and the shared memory of a job."""

import os
import pwd
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from hpctrain.checkpoint.__main__ import main as checkpoint

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can start a process of another user")

PROJECT = 54321  # a group of nobody's process
SECONDS = 180
JOB = ("model.engine=numpy", "run.curves=false", "training.max_steps=2", "training.evaluate_every=0")
SCRIPT = """\
import os, sys, time
from pathlib import Path
import numpy as np
import hpctrain

if "torch" in sys.argv:
    from hpctrain.collectives.device.torch_store import common_store
    store = common_store(hpctrain.init().comm, 1)
with hpctrain.Run("secret", "run.private=true", "run.curves=false", "checkpoint.every_steps=1", dir="run") as run:
    run.track(weights=np.ones(3))
    for step in run.steps(2):
        run.step(loss=1.0)
    Path(f"pid-{os.getpid()}").touch()
    while not Path("end").exists():
        time.sleep(0.05)
"""


@pytest.fixture
def project(monkeypatch):
    """A working directory that all can read, unlike `tmp_path`."""
    before = os.umask(0o022)
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        monkeypatch.chdir(folder)
        yield Path(folder)
    os.umask(before)


def allowed(paths, test="-r", groups=()):
    """Those of `paths` that nobody can read, or with "-w" write."""
    nobody = pwd.getpwnam("nobody")
    command = ["/bin/sh", "-c", f'for path; do [ {test} "$path" ] && echo "$path"; done; true', "sh", *paths]
    output = subprocess.check_output(command, user=nobody.pw_uid, group=nobody.pw_gid, extra_groups=groups, text=True)
    return {*map(Path, output.splitlines())}


def assert_private(paths):
    assert paths
    assert not allowed(paths)
    assert not [path for path in paths if path.stat().st_mode & 0o077]


def open_files(pid):
    for link in (*Path(f"/proc/{pid}/fd").iterdir(), *Path(f"/proc/{pid}/map_files").iterdir()):
        with suppress(FileNotFoundError):
            yield link, os.readlink(link)


@pytest.mark.parametrize(
    ("launcher", "library"),
    [
        ("local", "numpy"),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in (("mpirun", "numpy"), ("local", "torch"))),
    ],
)
def test_a_running_script(start, project, launcher, library):
    Path("script.py").write_text(SCRIPT)
    line = f"exec python -m hpctrain.supervise --ranks 2 --no-standby --launcher {launcher} -- script.py {library} >out"
    job = start("sh", "-c", line, cwd=project)
    job.wait_until(lambda: len([*project.glob("pid-*")]) == 2, "steps", SECONDS)
    files = dict(file for path in project.glob("pid-*") for file in open_files(path.name.removeprefix("pid-")))
    memory = {link: name for link, name in files.items() if name.startswith(("/memfd:", "/dev/shm/"))}
    assert memory
    assert not allowed([*memory, *memory.values()])
    if launcher == "local":  # their rendezvous is in that memory
        assert not [name for name in files.values() if name.startswith("socket:")]
    Path("end").touch()
    assert job.finish(SECONDS).returncode == 0
    assert allowed(project.rglob("*")) == {project / "script.py", project / "end"}
    assert_private([*project.glob("run/**/*")])


@pytest.mark.parametrize("setting", ["run.private=true", pytest.param(f"run.group={PROJECT}", marks=pytest.mark.slow)])
def test_a_job_with_its_backup_and_its_export(launch, project, setting):
    train = ("python", "-m", "hpctrain.train", "run.dir=runs/a")
    assert launch(*train, *JOB, setting, "checkpoint.backup=backup", cwd=project).returncode == 0
    assert launch(*train, "run.resume=auto", "training.max_steps=4", cwd=project).returncode == 0
    log = Path("runs/a/logs/rank-0000.log").read_text()
    assert "started by root (uid 0)" in log
    assert "continued from step 2 by root (uid 0)" in log
    Path("runs/a").rename("runs/b")
    assert checkpoint(["restore", "backup", "runs/a"]) == 0
    assert checkpoint(["export", "runs/a", "model.safetensors"]) == 0
    paths = {*project.rglob("*")}
    if "private" in setting:
        assert_private(paths)
    else:
        assert not allowed(paths)
        assert allowed(paths, "-r", [PROJECT]) == allowed(paths, "-w", [PROJECT]) == paths


@pytest.mark.slow
def test_a_member_of_the_group_continues(launch, project):
    settings = ("run.dir=run", "run.resume=auto", "run.local_ranks=1")
    first = ("python", "-m", "hpctrain.train", *settings, *JOB, f"run.group={PROJECT}", "checkpoint.keep=1")
    assert launch(*first, cwd=project).returncode == 0
    # It may read all, for Python can lie in root's home; it writes only as the group.
    caps = [f"--{kind}-caps=+dac_read_search" for kind in ("inh", "ambient")]
    member = ("setpriv", "--reuid=nobody", "--regid=65534", f"--groups={PROJECT}", *caps, sys.executable)
    assert launch(*member, "-m", "hpctrain.train", *settings, "training.max_steps=4", cwd=project).returncode == 0
    assert "continued from step 2 by nobody" in Path("run/logs/rank-0000.log").read_text()
    assert [path.name for path in project.glob("run/checkpoints/step-*")] == ["step-00000004"]


@pytest.mark.slow
def test_a_submitted_job(launch, project, cluster):
    command = ("python", "-m", "hpctrain.submit", "--snapshot", "--follow", *JOB, f"run.group={PROJECT}")
    assert (
        launch(*command, env={**cluster, "PYTHONDONTWRITEBYTECODE": "1"}, cwd=project, timeout=SECONDS).returncode == 0
    )
    paths = {*project.rglob("*")}
    assert any(project.glob("runs/*/slurm-*.log"))
    assert not allowed(paths)
    assert allowed(paths, groups=[PROJECT]) == paths


@pytest.mark.slow
def test_a_study(launch, project):
    study = ("python", "-m", "hpctrain.study", "--ranks=1", "--repeats=1", "--mode=strong", "--steps=25", "--out=out")
    assert launch(*study, "model.engine=numpy", "run.private=true", cwd=project, timeout=SECONDS).returncode == 0
    assert_private([*project.rglob("*")])
