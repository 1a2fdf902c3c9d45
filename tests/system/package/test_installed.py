"""The installed package works without the checkout: all other tests use an editable install, which hides missing files.

The wheel is built from the sdist, and that from a copy of the files that git would give: what an earlier build left in
the checkout would fill gaps too.
"""

import random
import re
import shutil
import subprocess
import sys
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
from support.archives import unpack
from support.run_files import summary

from hpctrain.version import __version__

pytestmark = pytest.mark.xdist_group("installed")

SECONDS = 300.0  # for one command, on a very busy machine
WITHOUT_CHECKOUT = {"PYTHONPATH": ""}
FOR_USERS = "mpi,torch,data,fields,remote,report,live,mlflow,wandb,pretrained,encryption,signing,privacy"
IMPORT_ALL = """\
import importlib, pathlib, hpctrain
package, missing = pathlib.Path(hpctrain.__file__).parent, set()
for file in package.rglob("*.py"):
    parts = file.relative_to(package).with_suffix("").parts
    if parts[0] != "examples" and parts[-1] not in ("__init__", "sitecustomize"):
        try:
            importlib.import_module(".".join(["hpctrain", *parts]))
        except ModuleNotFoundError as error:
            missing.add(error.name)
print(*missing)
"""
HOUSES = """\
[data]
source = "csv"
path = "houses.csv"
target = "price"
normalize_targets = "standard"
[model]
kind = "mlp"
engine = "numpy"
"""


def call(*command, cwd=None):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, errors="replace", timeout=3 * SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def source(repository, tmp_path_factory):
    """A copy of the checkout without the files that git ignores."""
    copy = tmp_path_factory.mktemp("source")
    names = call("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=repository).split("\0")
    for name in filter(None, names):
        if (repository / name).exists():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(repository / name, copy / name, follow_symlinks=False)
    return copy


@pytest.fixture(scope="module")
def wheel(source, tmp_path_factory):
    dist = tmp_path_factory.mktemp("dist")
    call(sys.executable, "-m", "build", "--sdist", "--no-isolation", "--outdir", dist, source)
    (sdist,) = dist.glob("*.tar.gz")
    unpack(sdist, dist)
    call(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", dist, dist / f"hpctrain-{__version__}")
    (wheel,) = dist.glob("*.whl")
    return wheel


def write_constraints(folder):
    names = {package.name for package in metadata.distributions()} - {"hpctrain"}
    pins = (f"{name}=={metadata.version(name).partition('+')[0]}\n" for name in names)
    (folder / "constraints.txt").write_text("".join(pins))


def install(requirement, folder):
    """A fresh virtual environment with that requirement and what it declares, in the versions that the tests have."""
    venv.create(folder, symlinks=True)
    write_constraints(folder)
    pip = (sys.executable, "-m", "pip", "--python", folder / "bin" / "python")
    call(*pip, "install", "--no-compile", "-c", "constraints.txt", requirement, cwd=folder)
    return folder


@pytest.fixture(scope="module")
def installed(request, source, tmp_path_factory):
    """The environment: from the "wheel" without torch, or from "git" on Python 3.15 with all extras for users."""
    folder = tmp_path_factory.mktemp("venv")
    if request.param == "wheel":
        return install(f"{request.getfixturevalue('wheel')}[mpi,report]", folder)
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
    for arguments in (("init",), ("add", "--all"), ("commit", "--message", "All files")):
        call(*git, *arguments, cwd=source)
    if not shutil.which("python3.15"):
        pytest.skip("there is no python3.15 in PATH")
    call("python3.15", "-m", "venv", folder, cwd=folder)
    pip = (folder / "bin" / "pip", "install", "--no-compile", "--only-binary", ":all:", "--no-binary", "hpctrain")
    call(*pip, "-c", source / "constraints.txt", f"hpctrain[{FOR_USERS}] @ git+{source.as_uri()}")
    return folder


@pytest.fixture
def shell(installed, launch, tmp_path):
    """Run a line of shell in that environment, in an empty folder; it must succeed. Returns its output."""

    def shell(line, **env):
        done = launch("sh", "-c", line, venv=installed, cwd=tmp_path, env=WITHOUT_CHECKOUT | env, timeout=SECONDS)
        assert done.returncode == 0, line
        assert "Traceback" not in done.stderr, line
        return done.stdout

    return shell


@pytest.fixture
def houses(tmp_path):
    """A user's own table, and a job for it."""
    generator = random.Random(0)
    sizes = [(generator.randint(1, 7), generator.randint(30, 120)) for _ in range(600)]
    rows = [f"{rooms},{area},{1000 * area + 5000 * rooms}.5" for rooms, area in sizes]
    (tmp_path / "houses.csv").write_text("\n".join(["rooms,area,price", *rows]))
    (tmp_path / "houses.toml").write_text(HOUSES)


def files_below(folder, prefix):
    return {f"{prefix}/{path.relative_to(folder)}": path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_wheel_has_the_files_of_the_checkout(wheel, source):
    expected = files_below(source / "hpctrain", "hpctrain") | files_below(source / "examples", "hpctrain/examples")
    with zipfile.ZipFile(wheel) as archive:
        packed = {name: archive.read(name) for name in archive.namelist() if ".dist-info/" not in name}
    assert packed.keys() == expected.keys()
    assert [name for name in expected if packed[name] != expected[name]] == []


@pytest.mark.parametrize("installed", ["wheel"], indirect=True)
def test_the_main_job_and_every_command(shell, installed, houses, tmp_path):
    assert Path(shell("python -c 'import hpctrain; print(hpctrain.__file__)'").strip()).is_relative_to(installed)

    shell("hpctrain train model.engine=numpy training.max_steps=1 run.dir=first")  # compiles the modules once
    shell("mpirun -n 8 python -m hpctrain.train model.engine=numpy training.epochs=3")
    run = tmp_path / "runs" / "digits_cnn" / "latest"
    assert (summary(run)["status"], summary(run)["world_size"]) == ("completed", 8)
    assert summary(run)["final"]["test_accuracy"] > 0.5  # it learns
    assert (run / "curves.png").read_bytes().startswith(b"\x89PNG")

    expected_output = {
        "new job digits_mlp": "wrote digits_mlp.toml",
        "new task rain": "wrote rain.py\nwrote rain.toml",
        "new loop": "wrote my_loop.py",
        "new site cpu": "wrote cpu.toml",
        "new example collectives": "wrote collectives.py",
        "local -n 3 collectives.py": "mean 2.0",
        "train houses.toml training.max_steps=3 run.curves=false": "completed",
        "supervise --ranks 2 houses.toml training.max_steps=3 run.curves=false": "goodput",
        "encrypt --help": "--crypt4gh-key",
        "key new my.key": "a new key",
        "evaluate --help": "--checkpoint",
        "predict --help": "--keep",
        "doctor": "Open MPI",
        "plan digits_mlp.toml model.engine=numpy --ranks 4": "memory",
        "submit houses.toml --site cpu.toml --nodes 2 --ranks-per-node 8 --time 1:00:00 --dry-run": "#SBATCH --nodes=2",
        "bench collectives --sizes 4,64 --repeats 3": "recursive_doubling",
        "study houses.toml --ranks 1,2 --mode strong --steps 25 --repeats 1 --out study": "report.html",
        f"watch --once {run}": "completed",
        f"flight {run}": "rank",
        "preview houses.toml": "not used",
        "sweep --help": "--over",
        "compare --help": "--means",
        "rehearse --help": "--steps",
        "signature --help": "keygen",
        f"checkpoint verify {run}": "whole",
    }
    commands = re.findall(r"^  (\w+)  ", shell("hpctrain --help"), re.MULTILINE)
    assert {line.split()[0] for line in expected_output} == set(commands)
    for line, expected in expected_output.items():
        assert expected in shell(f"hpctrain {line}"), line
    assert "<svg" in (tmp_path / "study" / "report.html").read_text()


@pytest.mark.slow
def test_it_is_installed_offline_from_a_folder_of_wheels(wheel, hosts, launch, tmp_path):
    extras = "[mpi,encryption,signing]"
    write_constraints(tmp_path)
    call(
        sys.executable, "-m", "pip", "wheel", "-w", "wheels", "-c", "constraints.txt", f"{wheel}{extras}", cwd=tmp_path
    )
    lines = [
        "PATH=$PATH:/usr/sbin:/sbin ip link set lo up",
        f"{sys.executable} -m venv env",
        f"env/bin/pip install --no-compile --no-index --find-links wheels 'hpctrain{extras}'",
        "env/bin/mpirun -n 2 env/bin/hpctrain train model.engine=numpy training.max_steps=2 run.dir=run",
        "env/bin/hpctrain signature keygen lab",
        "env/bin/hpctrain checkpoint export run weights --sign lab",
        "env/bin/hpctrain signature verify weights --key lab.pub",
    ]
    offline = ("unshare", "--net", "sh", "-c", " && ".join(lines))
    assert launch(*offline, venv=tmp_path / "env", cwd=tmp_path, env=WITHOUT_CHECKOUT, timeout=SECONDS).returncode == 0
    assert summary(tmp_path / "run")["world_size"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["task", "loop"])
def test_a_starting_point_of_the_wheel_runs_as_it_says(wheel, launch, tmp_path, kind):
    """With the torch of the tests."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "site")
    (tmp_path / "empty").mkdir()
    how = {"cwd": tmp_path / "empty", "env": {"PYTHONPATH": str(tmp_path / "site")}, "timeout": SECONDS}
    assert launch("python", "-c", "import hpctrain; print(hpctrain.__file__)", **how).stdout.startswith(str(tmp_path))
    command = launch("python", "-m", "hpctrain.new", kind, **how).stdout.partition("run it with: ")[2]
    assert "completed: 80 of 80 steps" in launch("sh", "-c", command, **how).stdout


@pytest.mark.slow
@pytest.mark.parametrize("installed", ["wheel"], indirect=True)
def test_a_table_is_learned_alike_under_mpirun_and_slurm(shell, houses, start_cluster, tmp_path):
    job = "houses.toml training.epochs=20 run.curves=false"
    shell(f"mpirun -n 2 python -m hpctrain.train {job} run.dir=here")
    with start_cluster(0) as cluster:
        options = "--nodes 1 --ranks-per-node 2 --time 0:20:00 --follow"
        shell(f"hpctrain submit {job} run.dir=queued {options}", SLURM_CONF=f"{cluster}/slurm.conf")
    here, queued = summary(tmp_path / "here"), summary(tmp_path / "queued")
    assert (queued["status"], queued["world_size"]) == ("completed", 2)
    assert queued["weights_sha256"] == here["weights_sha256"]
    predict = "import hpctrain, numpy; print(hpctrain.load_model('queued').predict(numpy.array([[3, 70]])).item())"
    assert float(shell(f'python -c "{predict}"')) == pytest.approx(85_000, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("installed", ["git"], indirect=True)
def test_on_python_3_15_all_but_hdf5_and_crypt4gh_installs_and_runs(shell, installed, tmp_path):
    import h5py
    import pyarrow.parquet
    from support.tiny_pretrained import save_model, texts

    assert shell("python --version").startswith("Python 3.15.")
    assert Path(shell("python -c 'import hpctrain; print(hpctrain.__file__)'").strip()).is_relative_to(installed)
    (tmp_path / "import_all.py").write_text(IMPORT_ALL)
    without_extra = {"cupy", "keras", "tensorflow"}
    assert set(shell("python import_all.py").split()) <= {"h5py", "crypt4gh", *without_extra}

    shell("hpctrain new job digits_cnn && hpctrain new task rain && hpctrain key new my.key")
    assert "memory" in shell("hpctrain plan digits_cnn.toml model.engine=torch --ranks 4")
    shell("mpirun -n 2 python -m hpctrain.train digits_cnn.toml model.engine=torch run.dir=run")
    assert (summary(tmp_path / "run")["status"], summary(tmp_path / "run")["world_size"]) == ("completed", 2)
    assert summary(tmp_path / "run")["final"]["test_accuracy"] > 0.97

    pyarrow.parquet.write_table(pyarrow.table({"a": [0.0, 1.0] * 50, "label": [0, 1] * 50}), tmp_path / "rows.parquet")
    save_model(tmp_path / "tiny", "gpt2")
    (tmp_path / "texts.txt").write_text("\n".join(texts(40)))
    jobs = [
        "rain.toml run.dir=rain run.local_ranks=2 parallel.pipeline=2 checkpoint.key_file=my.key",
        "data.source=parquet data.path=rows.parquet model.kind=mlp privacy.epsilon=8 data.normalize=none",
        "task.kind=causal_lm model.pretrained=tiny model.lora.r=2 data.source=text data.path=texts.txt "
        "data.context=8 training.batch_size=4",
    ]
    for job in jobs:
        assert "completed: 2 of 2 steps" in shell(f"hpctrain train {job} training.max_steps=2"), job
    assert "completed: 4 of 4" in shell(f"hpctrain train {jobs[0]} run.resume=auto training.max_steps=4")

    with h5py.File(tmp_path / "rows.h5", "w") as file:
        file["x"], file["y"] = [[0.0], [1.0]] * 50, [0, 1] * 50
    refusal = shell("hpctrain train data.source=hdf5 data.path=rows.h5 model.kind=mlp 2>&1; test $? = 2")
    assert "needs h5py" in refusal
