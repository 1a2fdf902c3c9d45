"""The main job, as a person starts it: by mpirun of both MPIs, and alone."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from support.run_files import summary

from hpctrain import load_model
from hpctrain.data.order import hold_out
from hpctrain.errors import InputError

RUN_FILES = ["job.json", "environment.json", "metrics.jsonl", "summary.json", "curves.png"]
SUMMARY_KEYS = {
    "status",
    "world_size",
    "num_nodes",
    "strategy",
    "steps",
    "epochs",
    "final",
    "samples_per_second",
    "step_seconds",
    "breakdown_seconds",
    "startup_seconds",
    "peak_rss_bytes",
    "bytes_sent",
    "weights_sha256",
}
SHORT = ("training.max_steps=6", "model.engine=numpy", "run.log_every=2", "run.curves=false")


@pytest.mark.slow
def test_three_ranks_learn_the_digits(launch: Callable, repository: Path, tmp_path: Path) -> None:
    """package/test_readme.py does so with torch, on eight."""
    done = launch(
        *("python", "-m", "hpctrain.train", f"run.dir={tmp_path}", "model.engine=numpy"),
        "training.epochs=15",
        ranks=3,
        timeout=180,
    )
    assert done.returncode == 0
    told = summary(tmp_path)
    assert told["status"] == "completed"
    assert told["world_size"] == 3
    assert told["final"]["test_accuracy"] >= 0.97
    assert told.keys() >= SUMMARY_KEYS
    assert told["breakdown_seconds"].keys() == {"compute", "communication", "optimizer", "data", "other"}
    assert max(told["peak_rss_bytes"]) < told["peak_total_bytes"] < sum(told["peak_rss_bytes"])
    assert len(told["bytes_sent"]) == len(told["peak_rss_bytes"]) == 3
    assert "where the time went" in done.stdout
    assert "OSC UCX" not in done.stdout + done.stderr
    assert "\x1b" not in done.stdout
    with np.load(repository / "hpctrain" / "data" / "digits.npz") as digits:
        is_right = load_model(tmp_path).predict(digits["images"]) == digits["labels"]
    _, test = hold_out(len(is_right), 0.2, 0)
    assert is_right[test].mean() == pytest.approx(told["final"]["test_accuracy"])
    for name in RUN_FILES:
        assert (tmp_path / name).stat().st_size > 0
    assert [path.name for path in sorted((tmp_path / "logs").iterdir())] == [
        f"rank-{rank:04d}.{kind}" for rank in range(3) for kind in ("flight", "log")
    ]


def test_the_numpy_job_never_imports_torch(launch: Callable, tmp_path: Path) -> None:
    script = (
        "import sys; sys.modules['torch'] = None; from hpctrain.train.__main__ import main; "
        f"sys.exit(main(['run.dir={tmp_path}', 'model.engine=numpy', 'training.max_steps=3', 'run.curves=false']))"
    )
    assert launch("python", "-c", script, ranks=2).returncode == 0
    assert summary(tmp_path)["steps"] == 3


@pytest.mark.slow
def test_torch_jobs_never_load_torchs_compiler(launch: Callable, tmp_path: Path) -> None:
    """Of which each first use may: so models of several kinds are trained, one after the other."""
    kinds = {
        "cnn": [],
        "mlp": ["parallel.pipeline=2"],
        "transformer": ["data.source=text", f"data.path={__file__}", "data.context=16"],
    }
    short = ("model.engine=torch", "training.max_steps=3", "run.curves=false")
    runs = [[f"run.dir={tmp_path}/{kind}", f"model.kind={kind}", *short, *more] for kind, more in kinds.items()]
    script = (
        "import sys; from hpctrain.run.start.load import load_continued; from hpctrain.launch.world import join; "
        f"world = join(); from hpctrain.train.run import run_job, run_of; "
        f"[run_job(run_of((loaded := load_continued(None, settings)).job, world), loaded) for settings in {runs}]; "
        "sys.exit(not {'torch._dynamo', 'torch.fx.experimental.symbolic_shapes'}.isdisjoint(sys.modules))"
    )
    assert launch("python", "-c", script, ranks=2).returncode == 0
    assert [summary(tmp_path / kind)["steps"] for kind in kinds] == [3, 3, 3]


def test_a_factory_and_a_task_do_not_load_it_either(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text('model.factory = "network:make"')
    (tmp_path / "network.py").write_text(
        "from torch import nn\nmake = lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 10))"
    )
    script = (
        "import sys, hpctrain; from support.result_tasks import Centred; "
        "[hpctrain.fit(job, 'training.max_steps=2', 'run.curves=false') for job in ('job.toml', Centred())]; "
        "sys.exit('torch._dynamo' in sys.modules)"
    )
    tests = {"PYTHONPATH": str(Path(__file__).parents[2])}
    assert launch("python", "-c", script, ranks=2, cwd=tmp_path, env=tests, timeout=120).returncode == 0


def test_alone_it_is_a_world_of_one_and_loads_no_mpi(launch: Callable, tmp_path: Path) -> None:
    script = (
        "import sys; sys.modules['mpi4py'] = None; from hpctrain.train.__main__ import main; "
        f"sys.exit(main(['run.dir={tmp_path}', 'model.engine=numpy', 'training.max_steps=3', 'run.curves=false']))"
    )
    assert launch("python", "-c", script).returncode == 0
    assert summary(tmp_path)["world_size"] == 1


def test_under_mpich(launch: Callable, mpich_venv: Path, tmp_path: Path) -> None:
    done = launch("python", "-m", "hpctrain.train", f"run.dir={tmp_path}", *SHORT, ranks=2, venv=mpich_venv)
    assert done.returncode == 0
    assert summary(tmp_path)["world_size"] == 2
    assert "MPICH" in done.stdout


def test_another_mpis_launcher_is_refused_with_the_way_out(launch: Callable, mpich_venv: Path, tmp_path: Path) -> None:
    """Open MPI's mpirun starting ranks of MPICH: each would be a world of its own, all writing the same files."""
    python = ("env", "-u", "LD_LIBRARY_PATH", str(mpich_venv / "bin" / "python"))  # mpirun adds its library there
    done = launch(*python, "-m", "hpctrain.train", f"run.dir={tmp_path}/run", *SHORT, ranks=2)
    assert done.returncode == 2
    assert "Python loads MPICH" in done.stderr
    assert str(mpich_venv / "bin" / "mpiexec") in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "run").exists()


def test_a_trace_is_left_where_it_is_asked_for_and_no_curves_where_not(train_all: Callable, tmp_path: Path) -> None:
    train_all([[f"run.dir={tmp_path}", "run.trace=true", *SHORT]], ranks=2)
    events = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    assert {event["pid"] for event in events} == {0, 1}
    assert {"compute", "communication", "optimizer", "data"} <= {event["name"] for event in events}
    assert not (tmp_path / "curves.png").exists()


@pytest.mark.slow
def test_whole_numbers_are_values_where_the_loss_says_so(train_all: Callable, tmp_path: Path) -> None:
    """Far from 1 they are learned in units of their deviation, and predicted as they are."""
    rows = [(index % 7, index % 5, 10**6 + 10**5 * (index % 7 + 2 * (index % 5))) for index in range(70)]
    (tmp_path / "table.csv").write_text("a,b,price\n" + "\n".join(",".join(map(str, row)) for row in rows) + "\n")
    settings = ("data.source=csv", f"data.path={tmp_path}/table.csv", f"data.test_path={tmp_path}/table.csv")
    settings += ("model.kind=mlp", "model.engine=numpy")
    settings += ("training.loss=mse", "data.normalize_targets=standard")
    settings += ("optimizer.lr=0.02", "training.epochs=60", "training.batch_size=10")
    train_all([[f"run.dir={tmp_path}/run", *settings]], ranks=3)
    final = summary(tmp_path / "run")["final"]
    assert final["test_loss"] < 0.02
    assert "test_accuracy" not in final
    a, b, prices = np.array(rows).T
    predicted = load_model(tmp_path / "run").predict({"price": prices, "b": b, "a": a})
    unexplained = np.square(predicted - prices).mean() / prices.var()
    assert unexplained == pytest.approx(final["test_loss"], rel=1e-3)


def test_a_gan_draws_the_same_with_either_engine(train_all: Callable, tmp_path: Path) -> None:
    settings = ("model.kind=gan", "training.max_steps=3", "training.dtype=float64", "run.curves=false")
    train_all([[f"run.dir={tmp_path}/{its}", f"model.engine={its}", *settings] for its in ("numpy", "torch")], ranks=1)
    by_numpy, by_torch = (load_model(tmp_path / engine) for engine in ("numpy", "torch"))
    drawn = by_numpy.draw([3, 3, 7])
    assert drawn.shape == (3, 1, 8, 8)
    assert not np.allclose(drawn[0], drawn[1])
    np.testing.assert_allclose(by_torch.draw([3, 3, 7]), drawn, rtol=1e-6, atol=1e-9)
    assert not np.allclose(by_numpy.draw([3, 3, 7], seed=1), drawn)
    with pytest.raises(InputError, match="unknown class 10; available: 0, 1, 2"):
        by_numpy.draw([10])
