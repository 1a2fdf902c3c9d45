"""Each feature in which a node reads what another has written, on Linux's own NFS: see support/nfs/with-nfs.

The clients remember for an hour instead of a minute, so that a slow machine cannot outwait a fault.
"""

import csv
import json
import shutil
import textwrap

import pytest
from support.lightning_launches import PROGRAMS
from support.run_files import summary

from hpctrain.checkpoint.__main__ import main as checkpoint_command

pytestmark = pytest.mark.slow
SECONDS = 1500.0  # on a very busy machine

JOB = """
data = {source = "csv", path = "tables", target = "y"}
model = {kind = "mlp", engine = "numpy", hidden = [4]}
training = {max_steps = 6, epochs = 1000000}
run = {curves = false}
"""
ROWS = 2000
FUNCTIONS = """
set -ex
on_both() { mpirun -n 2 spread "$@"; }
supervise() { hpctrain supervise --ranks 2 --launcher 'mpirun spread' "$@"; }
look() { for node in login n0 n1; do on $node stat "$@" &>/dev/null || true; done; }
await() { until compgen -G "/run/export/work/$1"; do kill -0 $!; sleep 0.5; done 2>/dev/null; }
exits() { local code=0; "${@:2}" || code=$?; [ $code = $1 ]; }
"""
"""`look` makes all nodes remember paths. `await` looks at the server's disk, while the last background job runs."""


@pytest.fixture
def on_nfs(with_nfs, launch, tmp_path):
    """Runs lines of bash with the files of `tmp_path`, and returns their output. Each must succeed."""
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "tables").mkdir()
    rows = (f"{row}.5,{row % 11}.25,{row % 7}.75\n" for row in range(ROWS))
    (tmp_path / "tables/a.csv").write_text("".join(["a,b,y\n", *rows]))
    variables = {"NFS_OPTIONS": "actimeo=3600", "OMP_NUM_THREADS": "1", "OMPI_MCA_mpi_yield_when_idle": "1"}

    def on_nfs(lines):
        done = launch(str(with_nfs), FUNCTIONS + textwrap.dedent(lines), env=variables, cwd=tmp_path, timeout=SECONDS)
        assert done.returncode == 0
        return done.stdout

    return on_nfs


@pytest.fixture
def train_here(launch, tmp_path):
    """Trains into the folder "here" without NFS, and returns the summary."""

    def train_here(*words, ranks=None):
        done = launch("hpctrain", "train", *words, "run.dir=here", ranks=ranks, cwd=tmp_path, timeout=SECONDS)
        assert done.returncode == 0
        return summary(tmp_path / "here")

    return train_here


def statuses(folder):
    return [row["status"] for row in csv.DictReader((folder / "results.csv").read_text().splitlines())]


def test_a_node_sees_old_names_until_it_looks_afresh(on_nfs, tmp_path):
    on_nfs("""
        mkdir folder && echo old >folder/file
        look folder/file new ../top
        on n0 sh -c 'mv folder moved && mkdir folder && echo new | tee folder/file new ../top'
        exits 1 on n1 cat folder/file new ../top >/run/before
        on n1 python -c 'from hpctrain.base.fresh_files import afresh; afresh("folder/file"); afresh("/run/shared/top")'
        on n1 cat folder/file new ../top >/run/after
        cp /run/before /run/after .
    """)
    assert (tmp_path / "before").read_text().split() == ["old"]
    assert (tmp_path / "after").read_text().split() == ["new"] * 3


def test_a_supervisor_sees_its_run_complete_on_other_nodes(on_nfs, tmp_path):
    output = on_nfs("supervise --restarts 0 job.toml run.dir=run checkpoint.every_steps=2 parallel.shard=optimizer")
    assert "supervisor:" not in output
    assert summary(tmp_path / "run")["status"] == "completed"
    assert checkpoint_command(["verify", str(tmp_path / "run")]) == 0


def test_a_run_goes_on_from_what_other_nodes_have_saved(on_nfs, train_here, tmp_path):
    """The nodes know another run by its name. As after a requeue, they then miss a part of its history."""
    expected = train_here("job.toml", ranks=2)
    shutil.copytree(tmp_path / "here", tmp_path / "run")
    output = on_nfs("""
        train='hpctrain train job.toml run.dir=run run.resume=auto'
        look run/* run/checkpoints/*/* && mv run moved
        on_both $train training.max_steps=2
        mpirun -n 2 $train training.max_steps=4
        on_both $train training.max_steps=6
        diff -r here moved
    """)
    assert "set aside" not in output
    assert json.loads((tmp_path / "run/run.json").read_text())["first_step"] == 4
    assert summary(tmp_path / "run")["weights_sha256"] == expected["weights_sha256"]


def test_a_killed_run_is_restarted_watched_locked_and_stopped(on_nfs, tmp_path):
    output = on_nfs("""
        mkdir run && look run/{logs,run.json,summary.json}
        on n1 hpctrain watch run >/run/watched & watcher=$!
        nice hpctrain supervise --ranks 2 --launcher 'mpirun spread' --standby job.toml run.dir=run \\
            training.max_steps=1000000 checkpoint.every_steps=20 &
        await 'run/checkpoints/step-*'
        exits 2 hpctrain train job.toml run.dir=run run.resume=auto
        owner() { grep -oP '"pid": \\K\\d+' run/.lock; }
        first=$(owner) && kill -KILL $first
        until [ "$(owner)" != $first ]; do kill -0 $!; sleep 1; done
        kill -USR1 $!
        exits 75 wait $!
        exits 75 wait $watcher
    """)
    assert "is in use by another job" in output
    assert summary(tmp_path / "run").items() >= {"status": "preempted", "restarts": 1}.items()


def test_a_script_without_a_run_hears_of_a_stop(on_nfs, tmp_path):
    script = """
        import pathlib, signal, sys, time
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(pathlib.Path("heard").touch()))
        time.sleep(5)  # meanwhile its rank finds no request
        pathlib.Path("ready").touch()
        time.sleep(120)
    """
    (tmp_path / "script.py").write_text(textwrap.dedent(script))
    on_nfs("""
        hpctrain supervise --ranks 1 --launcher 'mpirun spread' run.dir=run -- script.py &
        await ready
        kill -USR1 $!
        exits 75 wait $!
    """)
    assert (tmp_path / "heard").exists()


def test_a_sweep_sees_its_runs_complete(on_nfs, tmp_path):
    on_nfs("hpctrain sweep job.toml --over run.seed=0,1 --ranks 1 --restarts 0 --launcher 'mpirun spread' --out sweep")
    assert statuses(tmp_path / "sweep") == ["completed"] * 2


def test_a_study_repeats_its_failed_runs(on_nfs, tmp_path):
    """One is removed, and one has a checkpoint and is set aside. Their names are then used again."""
    on_nfs("""
        exits 1 hpctrain study job.toml --ranks 1,2 --mode strong --repeats 1 --steps 20 --out study \\
            --launcher 'test -e works && mpirun -n {ranks} spread'
        runs=($(grep -ohP 'run.dir=\\K[^ ]+' study/logs/*))
        mkdir -p ${runs[0]}/logs ${runs[1]}/checkpoints/step-00000001
        touch works ${runs[1]}/checkpoints/step-00000001/state.json
        look ${runs[@]}
        hpctrain study continue study
    """)
    assert statuses(tmp_path / "study") == ["completed"] * 2
    assert [path.name for path in tmp_path.glob("study/set-aside/*/[!.]*")] == ["checkpoints"]


def test_both_nodes_predict_into_a_new_folder(on_nfs, train_here, tmp_path):
    from pyarrow.parquet import read_table

    train_here("job.toml")
    for copy in range(9):  # enough for a part of each rank
        shutil.copy(tmp_path / "tables/a.csv", tmp_path / f"tables/{copy}.csv")
    on_nfs("""
        mkdir results
        on_both hpctrain predict here --data tables --keep a --out results/new
    """)
    assert read_table(tmp_path / "results/new")["a"].to_pylist() == [row + 0.5 for row in range(ROWS)] * 10


def test_ranks_without_mpi_meet_and_forecast_fields(on_nfs, train_here, repository, tmp_path):
    import xarray as xr
    from support.fields import weather

    weather().to_netcdf(tmp_path / "a.nc")
    train_here("task.kind=field_forecast", "data.path=a.nc", "data.target=t2m", "training.max_steps=1")
    on_nfs(f"""
        mkdir results && look results/.new.nc.partial
        export PYTHONPATH={repository}/tests/without_mpi:$PYTHONPATH GLOO_SOCKET_IFNAME=lo
        on_both hpctrain predict here --data a.nc --batch-size 4 --out results/new.nc
    """)
    assert [path.name for path in tmp_path.glob("results/*")] == ["new.nc"]
    assert xr.load_dataset(tmp_path / "results/new.nc").t2m.count() == weather().t2m.size


def test_both_nodes_fill_and_repair_a_token_cache(on_nfs, tmp_path):
    on_nfs(f"""
        seq 5000 >numbers.txt
        on_both python {PROGRAMS}/tokenise_numbers.py
        rm cache/*/ends.int64 tokens-*.txt
        on_both python {PROGRAMS}/tokenise_numbers.py
    """)
    assert [path.read_text() for path in tmp_path.glob("tokens-*")] == [(tmp_path / "numbers.txt").read_text()] * 2


def test_a_lost_run_comes_back_from_the_backup_of_another_node(on_nfs, train_here, tmp_path):
    expected = train_here("job.toml", ranks=2)
    output = on_nfs("""
        mkdir -p store/other && look store/backup
        train='hpctrain train job.toml run.dir=run run.resume=auto checkpoint.backup=store/backup'
        mpirun -n 2 $train training.max_steps=3
        rm -r run
        on_both $train training.max_steps=6
    """)
    assert "step 3 is restored from the backup" in output
    assert summary(tmp_path / "run")["weights_sha256"] == expected["weights_sha256"]


@pytest.mark.parametrize(
    ("script", "of_each_rank"),
    [
        ("lightning_sharded_script.py", "*.distcp"),
        ("""transformers_script.py '{"features": "own_state"}'""", "*rng_state_*"),
    ],
    ids=["lightning", "trainer"],
)
def test_each_save_of_a_library_has_the_files_of_both_nodes(on_nfs, tmp_path, script, of_each_rank):
    on_nfs(f"supervise --restarts 0 run.dir=run run.curves=false checkpoint.every_steps=2 -- {PROGRAMS}/{script}")
    checkpoints = tmp_path.glob("run/checkpoints/step-*")
    assert [len([*checkpoint.rglob(of_each_rank)]) for checkpoint in checkpoints] == [2, 2, 2]
    assert checkpoint_command(["verify", str(tmp_path / "run")]) == 0
