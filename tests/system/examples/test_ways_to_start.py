"""Every program of README, the tutorial and `hpctrain new`, and every way to start one, with jobs and with scripts.

A cell works, or is refused with what to do. Each is one command. Those of `QUICK` are not marked slow.
"""

from __future__ import annotations

import csv
import json
import re
import signal
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from hpctrain import new

SECONDS = 900.0  # for the six launches of a rehearsal, on a very busy machine
WAYS = {
    "supervise": "supervise --ranks 2 --no-standby",
    "submit": "submit --ranks-per-node 2 --time 30 --follow",
    "rehearse": "rehearse --ranks 2 --steps 6",
    "study": "study --ranks 2 --steps 6 --repeats 1 --out scaling",
}
WITHOUT_STEPS = {"rehearse": "hpctrain.Run", "study": "hpctrain study import"}
LEARNED = r"test loss 0\.3798"  # as in one process
COMPLETED = r"(?s)ranks +2 on 1 node.*completed: "
SHORT = "training.max_steps=6"


@dataclass(frozen=True)
class Program:
    """A program, and the ways in which it is started.

    Attributes:
        prints: once, if two ranks have worked together.
        refusals: the advice of each way that refuses it.
    """

    words: str
    ways: str
    prints: str = COMPLETED
    refusals: dict[str, str] = field(default_factory=dict)


PROGRAMS = {
    "readme_job": Program(f"digits.toml {SHORT}", "submit"),
    "distributed_loop": Program("distributed_loop.py", "study"),
    "horovod_loop": Program("horovod_loop.py", "supervise", LEARNED),
    "mpi4py_loop": Program("mpi4py_loop.py --epochs 1", "supervise rehearse study", r"epoch 1  loss", WITHOUT_STEPS),
    "collectives": Program("collectives.py", "supervise submit", r"scores \[2\. 1\.\]"),
    "numpy_loop": Program("numpy_loop.py --epochs 1", "rehearse"),
    "numpy_stages": Program("numpy_stages.py --epochs 1", "study"),
    "own_layer": Program(f"digits_mlp.toml model.factory=own_layer:network model.engine=numpy {SHORT}", "rehearse"),
    "new_loop": Program("mine.py --epochs 1", "supervise"),
    "new_task": Program(f"rain.toml {SHORT}", "study"),
    "new_job": Program(f"digits_cnn.toml {SHORT}", "mpirun"),
    "houses": Program("houses.toml training.epochs=10", "supervise"),
    "gossip_loop": Program("gossip_loop.py", "mpirun", LEARNED),
    "sharded_loop": Program("sharded_loop.py", "supervise", LEARNED),
    "pipeline_loop": Program("pipeline_loop.py", "rehearse"),
    "tensor_loop": Program("tensor_loop.py", "supervise", LEARNED),
    "torch_distributed_loop": Program("torch_distributed_loop.py", "submit", LEARNED),
}
QUICK = {("collectives", "supervise"), ("mpi4py_loop", "study")}
CELLS = [
    pytest.param(name, way, marks=() if (name, way) in QUICK else pytest.mark.slow)
    for name, program in PROGRAMS.items()
    for way in program.ways.split()
]


@pytest.fixture
def project(repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with all the programs, as a reader gets them."""
    monkeypatch.chdir(tmp_path)
    examples = [f"example {name}" for name in new.KINDS["example"].names()]
    for words in ("loop mine", "task rain", "job digits_cnn", "job digits_mlp", *examples):
        assert new.main(words.split()) == 0
    for name, page in {"digits": "README.md", "houses": "docs/tutorial.md"}.items():
        Path(f"{name}.toml").write_text(re.findall(r"(?s)```toml\n(.*?)```", (repository / page).read_text())[0])
    rows = [f"{rooms},{area},{500 * rooms + 1000 * area}" for rooms in range(1, 8) for area in range(30, 121, 7)]
    Path("houses.csv").write_text("\n".join(["rooms,area,price", *rows]))
    return tmp_path


@pytest.mark.parametrize(("name", "way"), CELLS)
def test_a_cell(launch, request, repository, project, name, way):
    program = PROGRAMS[name]
    words = program.words.split()
    is_script = words[0].endswith(".py")
    env = {"PYTHONPATH": str(repository), **(request.getfixturevalue("cluster") if way == "submit" else {})}
    how = {"cwd": project, "env": env, "timeout": SECONDS}
    if way == "mpirun":
        done = launch("python", *([] if is_script else ["-m", "hpctrain.train"]), *words, ranks=2, **how)
    else:
        done = launch("hpctrain", *WAYS[way].split(), *(["--"] if is_script else []), *words, **how)

    if way in program.refusals:
        assert done.returncode == 2
        assert program.refusals[way] in done.stderr.splitlines()[-1]
        return
    assert done.returncode == 0
    if way == "study":
        row, *_ = csv.DictReader((project / "scaling" / "results.csv").read_text().splitlines())  # a job has two modes
        assert (row["status"], row["ranks"], row["steps"]) == ("completed", "2", "6")
        assert row["communication"] != "0.0"  # it is measured, or left empty
    elif way == "rehearse":
        assert "steps on 2 ranks" in done.stdout
    else:
        assert len(re.findall(program.prints, done.stdout)) == 1
    if way == "submit":
        number = re.search(r"as job (\d+)", done.stdout)[1]
        assert "JobState=COMPLETED" in launch("scontrol", "show", "job", number, **how).stdout


@pytest.mark.parametrize(
    ("command", "script"),
    [
        ("supervise --ranks 2 --launcher local --", "from mpi4py.MPI import COMM_WORLD"),
        ("local -n 2", "from mpi4py.MPI import COMM_WORLD"),
        ("local -n 2 -m mpi4py", "from mpi4py import MPI\ngetattr(MPI, 'COMM_WORLD')"),
        pytest.param("supervise --ranks 2 --", "__import__('mpi4py.MPI').MPI.COMM_WORLD", marks=pytest.mark.slow),
        pytest.param("local -n 2", "from mpi4py.MPI import COMM_WORLD\nimport hpctrain", marks=pytest.mark.slow),
    ],
)
def test_mpi4py_is_refused_in_local_ranks(launch, tmp_path, command, script):
    (tmp_path / "fit.py").write_text(f"{script}\nprint('trained')")
    done = launch("hpctrain", *command.split(), "fit.py", cwd=tmp_path, timeout=SECONDS)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.count("--launcher mpirun") == 1


def test_mpi4py_gets_only_a_warning_in_local_ranks(launch, tmp_path):
    script = "import hpctrain\nfrom mpi4py import MPI\nunder_mpirun = MPI.COMM_WORLD.size > 1"
    (tmp_path / "fit.py").write_text(f"{script}\nprint('trained')")
    done = launch("hpctrain", "local", "-n", "2", "fit.py", cwd=tmp_path)
    assert (done.returncode, done.stdout.count("trained")) == (0, 2)
    assert "hpctrain: warning:" in done.stderr


def test_exit_handlers_of_a_module_still_find_its_classes(launch, tmp_path):
    (tmp_path / "package").mkdir()
    (tmp_path / "package/__main__.py").write_text("""
import atexit, pickle, sys
import hpctrain
class History(list): ...
atexit.register(lambda: print("saved", type(pickle.loads(pickle.dumps(History()))).__name__))
print(__spec__.name, __package__, sys.argv == [__file__, "--lr"])
""")
    done = launch("hpctrain", "supervise", "--ranks", "1", "--", "-m", "package", "--lr", cwd=tmp_path)
    assert done.returncode == 0
    assert "package.__main__ package True\nsaved History\n" in done.stdout


@pytest.mark.slow
def test_a_study_measures_the_run_of_a_module_that_it_cannot_see(launch, tmp_path):
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib/hidden.py").write_text("""
import hpctrain
def train():
    with hpctrain.Run("hidden") as run:
        for _ in run.steps(30):
            run.step()
""")
    (tmp_path / "main.py").write_text("""
import sys
sys.path.insert(0, "lib")
import hpctrain, hidden, torch
hpctrain.init()
torch.optim.SGD([torch.zeros(1)]).step()  # which would open a run for a script that has none
hidden.train()
""")
    study = ("--ranks", "1", "--steps", "20", "--repeats", "1", "--out", "study")
    assert launch("hpctrain", "study", *study, "--", "main.py", cwd=tmp_path, timeout=SECONDS).returncode == 0
    (summary,) = tmp_path.rglob("summary.json")
    assert json.loads(summary.read_text())["steps"] == 20


@pytest.mark.parametrize(
    "handler", ["", pytest.param("signal.signal(signal.SIGTERM, save)", marks=pytest.mark.slow)], ids=["none", "term"]
)
def test_a_script_without_a_run_is_restarted_and_stopped(start, tmp_path, handler):
    (tmp_path / "loop.py").write_text(f"""
import pathlib, signal, sys, time
import hpctrain

def save(number, _):
    signal.signal(number, signal.SIG_IGN)
    time.sleep(3)  # hpctrain looks at the handlers meanwhile
    pathlib.Path(f"saved-{{world.rank}}").touch()
    sys.exit(0)

world = hpctrain.init()
{handler}
if world.rank == 0 and not pathlib.Path("failed").exists():
    pathlib.Path("failed").touch()
    raise ValueError("once")
time.sleep(2)
world.barrier()
pathlib.Path(f"training-{{world.rank}}").touch()
while True:
    time.sleep(0.05)
""")
    running = start("hpctrain", "supervise", "--ranks", "2", "--", "loop.py", cwd=tmp_path)
    running.wait_until(lambda: len([*tmp_path.glob("training-*")]) == 2, "the second start", SECONDS)
    running.process.send_signal(signal.SIGUSR1)
    assert running.finish(SECONDS).returncode == 75
    assert len([*tmp_path.glob("saved-*")]) == (2 if handler else 0)


@pytest.mark.slow
def test_the_loop_of_readme_needs_no_seed(launch, project):
    loop = (project / "distributed_loop.py").read_text().replace("torch.manual_seed(0)", "seen = torch.zeros(1440)")
    loop = loop.replace("optimizer.step()", "seen[batch] += 1")
    (project / "unseeded.py").write_text(f"{loop}assert (world.all_reduce(seen) == 6).all()")
    assert launch("python", "unseeded.py", ranks=2, cwd=project, timeout=SECONDS).returncode == 0


def test_a_script_may_start_and_end_mpi_itself(launch, tmp_path):
    (tmp_path / "own.py").write_text("""
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
MPI.Init()
rank, size = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
if rank == 0:
    MPI.Finalize()
    import torch
    torch.optim.SGD([torch.zeros(1)]).step()  # alone
    print("ranks:", size)
""")
    done = launch("hpctrain", "supervise", "--ranks", "2", "--", "own.py", cwd=tmp_path, timeout=SECONDS)
    assert (done.returncode, done.stdout.count("ranks: 2")) == (0, 1)
