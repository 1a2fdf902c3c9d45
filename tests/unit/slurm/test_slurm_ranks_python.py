"""Jobs whose ranks have another Python than `submit`: what it checks, and what their batch scripts start."""

import os
import re
import shlex
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

import pytest

from hpctrain import submit
from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.slurm.container import folders_to_bind
from hpctrain.slurm.interpreter_flags import interpreter_and_launcher
from hpctrain.slurm.site import load_site
from hpctrain.study.__main__ import main as study_main
from hpctrain.study.runs.continuation import as_it_is_here
from hpctrain.study.runs.launch import command_of
from hpctrain.study.runs.study_plan import read_plan

TUNING = '[task]\nkind = "causal_lm"\n[model]\npretrained = "example/tiny"\n[data]\nsource = "stdlib"\n'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    Path("image.sif").touch()
    Path("train.py").write_text("import package_of_the_ranks\n")
    Path("bin").mkdir()


@pytest.fixture
def dry_run(capsys):
    """Returns the exit code, the batch script and the notes other than its resources."""

    def dry_run(profile, *words):
        Path("centre.toml").write_text(profile)
        code = submit.main(["--dry-run", "--site", "centre", *words])
        script, notes = capsys.readouterr()
        return code, script, re.sub(r"hpctrain: each start of this job holds\n(  .*\n)+", "", notes)

    return dry_run


def program(path, text=""):
    Path(path).write_text(f"#!/bin/bash\n{text}\n")
    Path(path).chmod(0o755)


def run(script, **variables):
    """Run a batch script whose supervisor prints its arguments."""
    program("bin/host", 'printf "%s\\0" "$@"')
    for name in ("realpath", "mkdir", "dirname", "grep", "rm"):
        Path("bin", name).unlink(missing_ok=True)
        Path("bin", name).symlink_to(f"/usr/bin/{name}")
    slurm = {"SLURM_JOB_ID": "7", "SLURM_JOB_NAME": "job", "SLURM_JOB_NUM_NODES": "1", "SLURM_NTASKS": "2"}
    environment = {"PATH": f"{Path.cwd()}/bin", "HOME": os.environ["HOME"], **slurm, **variables}
    command = ["/bin/bash", "-c", script.replace(f"supervisor=({sys.executable}", "supervisor=(host")]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


def option(done, name):
    told = done.stdout.split("\0")
    return shlex.split(told[told.index(name) + 1])


def test_enter_and_python_expand_in_the_job_after_setup(dry_run):
    profile = """enter = 'singularity run --nv "$SIF"'\npython = "$SLURM_TMPDIR/env/bin/python"\n"""
    code, script, notes = dry_run(profile + "setup = [\"SIF='/appl/a b.sif'\"]", "--", "train.py")
    assert (code, notes) == (0, "")
    done = run(script, SLURM_TMPDIR="/local")
    assert option(done, "--launcher") == ["srun", "--wait=30"]
    assert option(done, "--enter") == ["singularity", "run", "--nv", "/appl/a b.sif"]
    assert option(done, "--python") == ["/local/env/bin/python"]
    unset = run(script)
    assert unset.returncode
    assert "SLURM_TMPDIR: unbound variable" in unset.stderr
    assert not unset.stdout


@pytest.mark.parametrize("text", ["a; b", "a && b", "a 'b", "a #b", "a)", "a >log", "a\nb"])
def test_enter_is_one_command(text):
    Path("centre.toml").write_text(f"enter = '''{text}'''")
    with pytest.raises(SettingsError, match="must be one command on one line"):
        load_site("centre")


def test_without_mpirun_the_default_launcher_is_srun(dry_run):
    script = dry_run('python = ""')[1].replace("supervisor=(python", "supervisor=(host").replace("export PATH=", ": ")
    assert option(run(script), "--launcher")[0] == "srun"
    program("bin/mpirun")
    assert option(run(script), "--launcher")[0] == "mpirun"


@pytest.mark.parametrize(
    ("request_", "directives"),
    [("gres", ["--gres=gpu:h100:4"]), ("gpus-per-node", ["--gpus-per-node=h100:4"]), ("none", [])],
)
def test_the_request_for_gpus(dry_run, request_, directives):
    script = dry_run(f'gpus_per_node = 4\ngpu_type = "h100"\ngpu_request = "{request_}"', "run.device=cuda")[1]
    options = [line.removeprefix("#SBATCH ") for line in script.splitlines() if line.startswith("#SBATCH")]
    assert [option for option in options if "gpu" in option] == directives
    assert "--ntasks-per-node=4" in options


@pytest.mark.parametrize(
    "profile",
    [
        'launcher = "srun --mpi=pmix --environment=./image.toml"',
        'launcher = "srun shifter"',
        'options = ["--container-image=a.sqsh"]',
        'enter = "apptainer exec image.sif"',
        'python = "python"\nsetup = ["conda activate torch"]',
    ],
)
def test_packages_of_another_python_are_not_judged(dry_run, profile):
    assert dry_run(profile, "--", "train.py")[::2] == (0, "")
    assert dry_run(profile, "model.engine=cupy", "model.kind=mlp", "--gpus-per-node", "1")[0] == 0


def test_keys_and_backups_need_no_package_of_this_python(dry_run, monkeypatch):
    def missing(*_, **__):
        raise EnvironmentProblem("a package is missing")

    monkeypatch.setattr("hpctrain.slurm.ranks_python.checked_keyring", missing)
    monkeypatch.setitem(sys.modules, "fsspec", None)
    Path("train.py").write_text("")
    for words in (["--", "train.py"], ["checkpoint.backup=s3://bucket/runs", "run.dir=run"]):
        assert dry_run('python = "python"', *words)[0] == 0
        assert dry_run("", *words)[0] == 2


def test_in_a_job_a_profile_gives_commands_its_launcher(monkeypatch):
    def launcher_of(**flags):
        return interpreter_and_launcher(Namespace(enter="", python="", **flags))[1]

    Path("centre.toml").write_text('launcher = "srun --environment=a.toml"')
    monkeypatch.delenv("SLURM_JOB_NODELIST", raising=False)
    assert launcher_of(launcher="", site="centre") == []
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n1")
    assert launcher_of(launcher="", site="centre") == ["srun", "--environment=a.toml"]
    assert launcher_of(launcher="local", site="centre") == ["local"]
    assert launcher_of(launcher="", site="") == []


def test_a_virtual_environment_that_hides_that_of_setup(dry_run, monkeypatch):
    monkeypatch.setattr(sys, "base_prefix", "/elsewhere")
    code, _, notes = dry_run('setup = ["source env/bin/activate"]', "--", "train.py")
    assert code == 2
    assert "imports package_of_the_ranks" in notes
    assert 'add python = "python"' in notes
    assert 'add python = "python"' in dry_run('setup = ["conda activate torch"]')[2]
    assert dry_run(f'setup = ["source {sys.prefix}/bin/activate"]')[::2] == (0, "")
    code, _, notes = dry_run('modules = ["pytorch"]', "--", "train.py")
    assert code == 0
    assert "unless modules or setup add the package" in notes


def test_a_missing_image_is_refused(dry_run):
    code, script, notes = dry_run("", "--container", "imgae.sif")
    assert (code, script) == (2, "")
    assert "imgae.sif is not found" in notes
    assert dry_run("", "--container", "oras://example/image")[0] == 0


@pytest.mark.parametrize("name", ["apptainer", "singularity"])
def test_a_container_sees_the_run_the_data_and_the_cache(dry_run, tmp_path, name):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/table.csv").write_text("a,label\n" + "1,0\n2,1\n" * 20)
    Path("table.csv").symlink_to(tmp_path / "data/table.csv")
    settings = ["data.source=csv", "data.path=table.csv", "model.kind=mlp", "run.dir=/project/p1/runs/a"]
    script = dry_run("", "--container", "image.sif", *settings)[1]
    assert "neither apptainer nor singularity" in run(script).stderr
    program(f"bin/{name}")
    folders = [Path.cwd(), tmp_path / "data", "/project/p1/runs/a", tmp_path / "models"]
    binds = [word for folder in folders for word in ("--bind", str(folder))]
    done = run(script, HF_HOME=str(tmp_path / "models"))
    assert option(done, "--enter") == [f"{Path.cwd()}/bin/{name}", "exec", *binds, "image.sif"]


def test_a_container_sees_what_a_script_or_the_record_of_a_run_names(dry_run, tmp_path):
    for name in ("in", "out", "recorded"):
        (tmp_path / name).mkdir()
    script = dry_run("", "--container", "image.sif", "--", "train.py", "../in", f"--out={tmp_path}/out/new/a.pt")[1]
    assert f"--bind {tmp_path}/in)" in script
    assert f"--bind {tmp_path}/out)" in script
    Path("runs/rain/1").mkdir(parents=True)
    Path("runs/rain/1/job.json").write_text(f'{{"data": {{"path": "{tmp_path}/recorded/a.csv"}}}}')
    script = dry_run("", "--container", "image.sif", "--", "hpctrain", "evaluate", "rain")[1]
    assert f"--bind {tmp_path}/recorded)" in script
    assert "-- python -m hpctrain evaluate rain" in script


def test_a_container_sees_linked_parts_of_the_data_linked_runs_the_key_and_all_elements(dry_run, tmp_path, monkeypatch):
    for name in ("folds/0/cat", "far/fox", "big", "keys"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "folds/0/fox").symlink_to(tmp_path / "far/fox")
    Path("runs").symlink_to(tmp_path / "big")
    monkeypatch.setenv("HPCTRAIN_KEY_FILE", str(tmp_path / "keys/a.key"))
    monkeypatch.setattr("hpctrain.submit._ask_as_ranks_do", lambda *_: None)
    data = ["data.source=images", f"data.path={tmp_path}/folds/%a", "--array", "0-1"]
    script = dry_run("", "--container", "image.sif", *data)[1]
    assert re.findall(rf"--bind {tmp_path}/(.*)\)", script) == ["big", "far/fox", "folds", "keys"]


def test_a_container_sees_a_linked_working_directory_and_gets_no_folder_with_a_colon(dry_run, tmp_path):
    script = dry_run("", "--container", "image.sif", f"run.dir={tmp_path}/12:00")[1]
    program("bin/apptainer")
    (tmp_path / "link").symlink_to(Path.cwd())
    enter = option(run(script, PWD=str(tmp_path / "link")), "--enter")
    assert enter[3:-1:2] == [str(Path.cwd()), str(tmp_path), str(tmp_path / "link")]


def test_no_bind_hides_the_system_of_the_image(tmp_path):
    (tmp_path / "a,b").mkdir()
    assert folders_to_bind(["/", "/usr", "/usr/lib/new", "/opt/data", "/dev/null", "s3://a/b", "mlp", ""]) == []
    assert folders_to_bind(["/etc/passwd"]) == ["/etc/passwd"]
    assert folders_to_bind([f"{tmp_path}/a,b"]) == [str(tmp_path)]


def test_many_linked_classes_need_one_bind(tmp_path):
    classes = [tmp_path / f"all/{number}" for number in range(20)]
    for folder in classes:
        folder.mkdir(parents=True)
    assert folders_to_bind(map(str, classes)) == [str(tmp_path / "all")]


def test_data_may_exist_only_in_the_container(dry_run, tmp_path):
    profile, csv = 'enter = "singularity exec -B a.sqsh:/in_image:image-src=/ image.sif"', "data.source=csv"
    code, _, notes = dry_run(profile, csv, "model.kind=mlp", "data.path=/in_image/a.csv")
    assert code == 0
    assert "the container must have it" in notes
    assert dry_run(profile, csv, "model.kind=mlp", f"data.path={tmp_path}/a.csv")[0] == 2


def test_a_model_is_fetched_for_a_container_or_submit_says_how(dry_run, monkeypatch):
    fetched = []
    monkeypatch.setattr("hpctrain.pretrained.hub._fetch", lambda name, *_: fetched.append(name))
    monkeypatch.setattr("hpctrain.pretrained.hub.find_spec", lambda name: name)
    Path("tune.toml").write_text(TUNING)
    assert dry_run("", "--container", "image.sif", "tune.toml")[::2] == (0, "")
    assert fetched == ["example/tiny"]
    assert "hf download example/tiny" in dry_run('python = "python"\nsetup = ["export HF_HOME=/a"]', "tune.toml")[2]
    monkeypatch.setattr("hpctrain.pretrained.hub.find_spec", lambda name: None)
    assert "hf download example/tiny" in dry_run("", "--container", "image.sif", "tune.toml")[2]
    assert fetched == ["example/tiny"]


def test_a_study_keeps_the_python_of_its_ranks(capsys):
    Path("centre.toml").write_text('enter = "singularity run $SIF"\npython = "/env/bin/python"')
    words = ["--ranks", "2", "--mode", "strong", "--repeats", "1", "--out", "study", "--submit", "--site", "centre"]
    program("bin/sbatch", "echo 7")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{Path.cwd()}/bin")
        assert study_main([*words, "--dry-run"]) == 0
        assert f"exec {sys.executable} -m hpctrain.study continue" in capsys.readouterr().out
        assert study_main(words) == 0
    plan = as_it_is_here(read_plan(Path("study")), Path("study"))
    command = command_of(plan, plan.runs[0], Path("study"))
    assert command.startswith("srun ")
    program("bin/srun", 'while [[ $1 = -* ]]; do shift; done; exec "$@"')
    program("bin/singularity", 'shift 2; eval "exec $*"')
    program("bin/env", '[ "$1" = env ] && exec /usr/bin/env "$@"; printf "%s\\0" "$@"')
    told = subprocess.check_output(command, shell=True, text=True, env={"PATH": f"bin:{os.defpath}", "SIF": "a.sif"})
    assert told.split("\0")[:5] == ["/env/bin/python", "-X", "hpctrain_ranks=2", "-m", "hpctrain.train"]
