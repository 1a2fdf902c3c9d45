"""What is rendered, against golden files; started as a program, this file writes them anew."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path, PurePath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain import submit
from hpctrain.errors import InputError
from hpctrain.slurm.options import effective_options, sbatch_arguments
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.script import code_dir, job_dir, launcher, log_pattern, render
from hpctrain.slurm.site import Site

ROOT = Path(__file__).parents[3]
GOLDEN = Path(__file__).parent / "golden"
BASH = shutil.which("bash") or ""

CPU = Site(
    partition="batch",
    account="p200000",
    cores_per_node=64,
    threads_per_core=1,
    launcher="srun-pmi2",
    modules=["python/3.12", "mpich/4.2"],
    setup=["source .venv/bin/activate"],
    interface="ib0",
    scratch="/scratch/ada",
    options=["--exclusive"],
)
GPU = Site(partition="gpu", gpus_per_node=4, gpu_type="a100", threads_per_core=2, launcher="srun-pmix")
DIGITS = SlurmResources(name="digits_cnn", job="jobs/digits_cnn.toml", nodes=4, ranks_per_node=8, time="2:00:00")

CASES = {
    "cpu": (replace(DIGITS, cores_per_rank=8, log="/scratch/ada/runs/digits_cnn/slurm-%j.log"), CPU),
    "gpu": (
        replace(DIGITS, nodes=2, ranks_per_node=4, gpus_per_node=4, cores_per_rank=16, overrides=("run.device=cuda",)),
        GPU,
    ),
    "array": (
        replace(
            DIGITS,
            overrides=("run.seed=%a", "optimizer.lr=0.01"),
            array="0-9%2",
            dependency="afterok:1234",
            mail="ada@example.org",
            warn_seconds=300,
            log="runs/digits_cnn/slurm-%A_%a.log",
        ),
        Site(),
    ),
    "container": (replace(DIGITS, gpus_per_node=4, container="/images/torch 2.sif", binds=("/data",)), GPU),
    "enter": (
        replace(DIGITS, gpus_per_node=4, host_python="/home/ada/.venv/bin/python", chain=3),
        Site(enter='singularity run "$SIF"', python="env/bin/python", gpu_request="gpus-per-node", poll_seconds=60),
    ),
    "snapshot": (
        replace(
            DIGITS, cores_per_rank=4, python="/home/ada/.venv/bin/python", snapshot=True, overrides=("run.name=a",)
        ),
        Site(),
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_the_script_is_the_golden_one(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("/")  # a snapshot names its job file by an absolute path
    assert render(*CASES[name]) == (GOLDEN / f"{name}.sbatch").read_text()


@pytest.mark.parametrize(
    ("site", "is_unbound"),
    [
        (Site(launcher="srun", options=["--gpus-per-task=1"]), True),
        (Site(launcher="srun --tres-per-task=gres/gpu:1"), True),
        (Site(launcher="srun", options=["--gpus-per-task=1", "--gpu-bind=closest"]), False),
        (Site(launcher="srun", options=["--gpus-per-node=4"]), False),
        (Site(options=["--gpus-per-task=1"]), False),
    ],
)
def test_ranks_see_all_gpus_of_their_node_unless_the_site_binds_them(site: Site, is_unbound: bool) -> None:
    assert ("--gpu-bind=none" in launcher(DIGITS, site)) == is_unbound


@pytest.mark.parametrize(("devices", "flag"), [("nvidiactl", "--nv"), ("kfd", "--rocm"), ("kfd nvidiactl", "--nv")])
def test_a_container_gets_the_gpus_that_the_node_has(tmp_path: Path, devices: str, flag: str) -> None:
    script = render(replace(DIGITS, container="a.sif"), Site(options=["--gpus=4"]))
    line = next(line for line in script.splitlines() if line.startswith("    enter=")).replace("/dev/", "")
    shell = f"touch {devices}; container=apptainer; {line}; echo ${{enter[@]}}"
    assert f"apptainer exec {flag} --bind" in subprocess.check_output([BASH, "-c", shell], cwd=tmp_path, text=True)


def test_the_script_in_the_repository_is_that_of_a_plain_slurm() -> None:
    assert render(SlurmResources(), Site()) == (ROOT / "slurm" / "train.sbatch").read_text()


@pytest.mark.parametrize("script", [ROOT / "slurm" / "train.sbatch", *sorted(GOLDEN.glob("*.sbatch"))])
def test_the_script_is_shell_that_a_person_can_read(script: Path) -> None:
    text = script.read_text()
    subprocess.run(["bash", "-n"], input=text, text=True, check=True)
    assert not re.search("@[A-Z_]+@", text)
    assert "\n\n\n" not in text
    assert text.endswith("\nexit $code\n")
    directives = [number for number, line in enumerate(text.splitlines()) if line.startswith("#SBATCH")]
    commands = [number for number, line in enumerate(text.splitlines()) if line and not line.startswith("#")]
    assert directives
    assert max(directives) < min(commands)  # Slurm reads none after the first command


# What shell, sbatch, the template or a list of files would make something of.
TEMPTATIONS = (
    *("$(touch done)", "`touch done`", "$HOME", "${x:=y}", "@LAUNCHER@", "@DIRECTIVES@\n", "'", '"', "\\", "%a", "%j"),
    *(" ", "\t", "#", ";", "&", "|", "<", ">", "!", "*", "[a]", "{a,b}", "~/", "-", "=", ":", "\r", "é"),
)
LINE = st.lists(
    st.sampled_from([text for text in TEMPTATIONS if "\n" not in text])
    | st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0\n"), max_size=3),
    max_size=4,
).map("".join)
TEXT = st.lists(LINE | st.sampled_from(["\n", "\n#PBS -N a", "\n#SBATCH --wait\n", "@RUNS@"]), max_size=3).map("".join)


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with all programs that a job finds. The one that starts the ranks writes down what it is told."""
    folder = tmp_path_factory.mktemp("bin")
    for name in ("stat", "touch", "realpath", "id"):
        (folder / name).symlink_to(shutil.which(name) or "")
    (folder / "python").write_text(f"""#!{BASH}\nprintf '%s\\0' "$@" >told\nexit 2\n""")
    (folder / ".bash_profile").write_text(f"unset -f module; unset BASH_ENV; PATH={folder}\n")
    (folder / "module").write_text(f"""#!{BASH}\nprintf '%s\\0' "$@" >loaded\n""")
    for name in ("mpirun", "apptainer"):
        (folder / name).touch()
    for name in ("python", "module", "mpirun", "apptainer"):
        (folder / name).chmod(0o755)
    return folder


def arguments(path: Path) -> list[str]:
    return path.read_bytes().decode().split("\0")[:-1]


def options_in(script: str) -> Iterator[str]:
    """What sbatch finds in a script, as `get_argument` in its sources reads it, also for PBS and LSF."""
    for line in script.split("\n"):
        if not line.startswith(("#SBATCH", "#PBS", "#BSUB")):
            continue
        word, quote, letters = "", "", iter(line.partition(" ")[2] + " ")
        for letter in letters:
            if letter == "\\":
                word += next(letters)
                assert quote or not word[-1].isspace()  # which some versions take for the end of the word
            elif letter == quote or (not quote and letter in "'\""):
                quote = "" if quote else letter
            elif not quote and letter == "#":
                break
            elif quote or letter not in " \t\r\v\f":
                word += letter
            elif word:
                yield word
                word = ""


BATCHES = st.builds(
    SlurmResources,
    job=TEXT.map("a{}.toml".format),
    overrides=st.tuples(*(TEXT.map(f"{name}=a{{}}".format) for name in ("data.target", "model.options", "run.dir"))),
    dependency=LINE,
    mail=LINE,
    container=TEXT,
    binds=st.tuples(TEXT.map("/not there/{}".format)),
    host_python=st.just("python"),
    python=TEXT.map(lambda text: "python" + text.replace("/", "")),
    log=LINE.map(lambda line: "a" + line.replace("\\", "") + "/slurm-%j.log"),
)
SITES = st.builds(
    Site.model_construct,  # without the checks that a profile has to pass
    partition=LINE,
    account=LINE,
    modules=TEXT.map(lambda text: ["a", text]),
    interface=TEXT,
    scratch=TEXT,
    options=LINE.map(lambda line: [f"--comment={line}"]),
)


@given(BATCHES, SITES)
def test_nothing_that_is_filled_in_is_shell(programs: Path, batch: SlurmResources, site: Site) -> None:
    """The supervisor is told the very same words, sbatch too, and nothing else happens."""
    script = render(batch, site)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        done = subprocess.run(
            [BASH, "-c", script],
            env={
                "PATH": str(programs),
                "HOME": str(programs),
                "SLURM_JOB_ID": "12",
                "SLURM_JOB_NAME": "job",
                "SLURM_NTASKS": "2",
            },
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
            timeout=60,
            start_new_session=True,  # it may send signals
        )
        assert (done.returncode, done.stdout, done.stderr) == (2, b"", b"")
        assert sorted(path.name for path in folder.iterdir()) == ["loaded", "told"]
        assert arguments(folder / "loaded") == ["load", *site.modules]
        told = arguments(folder / "told")
    assert told[:6] == ["-m", "hpctrain.supervise", "--ranks", "2", "--launcher", "'mpirun' "]
    if batch.container:
        assert told.pop(6) == "--enter"
        enter = shlex.split(told.pop(6))
        assert enter[:4] == [str(programs / "apptainer"), "exec", "--bind", str(folder)]
        assert enter[-1] == batch.container
    assert (told[6], shlex.split(told[7])) == ("--python", [batch.python])
    assert told[8:] == [batch.job, *batch.overrides, batch.overrides[-1]]

    found = list(options_in(script))
    log = batch.log.removesuffix("/slurm-%j.log")
    said = {
        "--partition": site.partition,
        "--account": site.account,
        "--dependency": batch.dependency,
        "--output": str(PurePath(log.replace("%", "%%"), "slurm-%j.log")),
        "--mail-user": batch.mail,
        "--mail-type": batch.mail and "END,FAIL,REQUEUE",
    }
    assert found == [
        "--job-name=hpctrain",
        *(f"{name}={value}" for name, value in said.items() if value),
        *("--no-kill", *site.options, "--signal=B:USR1@120", "--requeue", "--open-mode=append"),
    ]


def test_options_of_a_site_are_options() -> None:
    written = ["--exclusive", "-C cpu", "-Ccpu", "--mem 4G", "--comment=my run", "--exclude=n[1-2]"]
    script = render(SlurmResources(), Site(options=written))
    assert list(options_in(script))[2:-3] == [
        *("--exclusive", "-C", "cpu", "-Ccpu", "--mem", "4G", "--comment=my run", "--exclude=n[1-2]")
    ]
    assert sbatch_arguments(SlurmResources(), Site(options=written)) == list(options_in(script))


def test_a_site_may_forbid_requeuing() -> None:
    assert "--requeue" not in sbatch_arguments(SlurmResources(), Site(options=["--no-requeue"]))


@pytest.mark.parametrize("option", ["-Mb", "-M b", "--clusters=b", "--clusters b"])
def test_the_last_value_of_an_option(option: str) -> None:
    assert effective_options(DIGITS, Site(options=["-M a", option, "--cluster-constraint=c"]))["--clusters"] == "b"


def test_a_variable_may_name_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SBATCH_CLUSTERS", "a")
    assert effective_options(DIGITS, Site())["--clusters"] == "a"


@pytest.mark.parametrize(
    ("written", "command"),
    [
        ("srun", "srun --wait=30 CORES"),
        ("srun --mpi=cray_shasta --comment 'a; b'", "srun --wait=30 CORES --mpi=cray_shasta --comment 'a; b'"),
        ("srun-pmix --cpu-bind=cores", "srun --mpi=pmix --wait=30 CORES --cpu-bind=cores"),
        ("mpirun --mca pml ucx", "mpirun -n TASKS --bind-to none --mca pml ucx"),
        ("mpirun --bind-to numa", "mpirun -n TASKS --bind-to numa"),
    ],
)
def test_a_launcher_with_options(written: str, command: str) -> None:
    command = command.replace("CORES", "${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK}")
    command = command.replace("TASKS", '"${SLURM_NTASKS:-$SLURM_JOB_NUM_NODES}"')
    assert " ".join(launcher(replace(DIGITS, cores_per_rank=4), Site(launcher=written))) == command


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--qos=a\nrm", "must be one line"),
        ("--exclusive --qos=a", "one at a time"),
        ("qos=a", "is not an option for sbatch"),
        ("", "is not an option"),
        ("--array=0-3", "set it with --array"),
        ("-J other", "set it with run.name"),
    ],
)
def test_what_is_no_option_is_refused(option: str, message: str) -> None:
    with pytest.raises(InputError, match=message):
        render(SlurmResources(), Site(options=[option]))


def test_a_signal_of_the_user_gets_a_warning(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert submit.main(["model.engine=numpy", "--option=--signal=TERM@30", "--dry-run"]) == 0
    script, warnings = capsys.readouterr()
    assert script.index("--signal=TERM@30") < script.index("--signal=B:USR1@")  # sbatch takes the last
    assert "--signal has no effect" in warnings


def test_what_cannot_be_told_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InputError, match="NUL"):
        render(SlurmResources(overrides=("data.target=\0",)), Site())
    with pytest.raises(InputError, match="Slurm cannot write a log to"):
        render(SlurmResources(log="a\\b/slurm-%j.log"), Site())
    with pytest.raises(InputError, match="a colon"):
        render(SlurmResources(snapshot=True, overrides=("run.dir=12:30",)), Site())


def test_where_things_lie() -> None:
    assert job_dir(DIGITS, Site(), "7") == Path("runs/digits_cnn/slurm-7")
    assert job_dir(DIGITS, CPU, "7") == Path("/scratch/ada/runs/digits_cnn/slurm-7")
    assert job_dir(replace(DIGITS, overrides=("run.dir=/a", "run.dir=/b")), CPU, "7") == Path("/b")
    assert code_dir(Path("/b")) == Path("/b/code")
    assert log_pattern("digits", "", Site()) == Path("runs/digits/slurm-%j.log")
    assert log_pattern("digits", "1-2", CPU) == Path("/scratch/ada/runs/digits/slurm-%A_%a.log")


if __name__ == "__main__":
    os.chdir("/")
    for name, case in CASES.items():
        (GOLDEN / f"{name}.sbatch").write_text(render(*case))
    (ROOT / "slurm" / "train.sbatch").write_text(render(SlurmResources(), Site()))
