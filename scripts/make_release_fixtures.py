"""Makes tests/releases/COMMIT/ from git history: what a release stored.

    python scripts/make_release_fixtures.py COMMIT

    tuning.json      a tuning file
    runs.zip         an archive, so that searches in tests/ do not find its hundreds of files:
      project/       data; run-NAME/ and loop/, stopped after 4 steps; folds/, in its second fold; study/, which
                     lacks its run on two ranks
      continued/     the weights that the release itself reaches after 8 steps, and in that run of the study

Needs the development environment, with its MPI. Paths and the host name are replaced, and logs are left out.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import zipfile
from contextlib import suppress
from pathlib import Path

import h5py
import numpy as np
import pyarrow
import pyarrow.parquet
import xarray

REPOSITORY = Path(__file__).resolve().parents[1]
FIRST, SECOND, THIRD, FOURTH, FIFTH = "3835b1a", "ef529ebf", "161c021c", "bd6942ca", "54b92e8f"
SIXTH, SEVENTH, EIGHTH, NINTH = "176fc6ff", "2f1b8018", "5b276a6c", "95a82a29"
SMALL = "model.engine=numpy training.dtype=float64 training.batch_size=8 schedule.warmup_steps=2 optimizer.lr=0.05"
MLP = f"{SMALL} model.kind=mlp model.hidden=[3]"
HOUSES = "data.source=csv data.path=houses.csv"
OF_ALL = {
    "table": f"{MLP} {HOUSES} optimizer.name=adamw",
    "archive": f"{SMALL} data.source=npy data.path=images.npz model.channels=[2] model.hidden=[]",
    "parquet": f"{MLP} data.source=parquet data.path=rows.parquet",
    "netcdf": f"{MLP} data.source=hdf5 data.path=sea.nc",
    "torch": "model.channels=[2] model.hidden=[] training.dtype=float64 training.batch_size=8",
    "text": f"{SMALL} data.source=text data.path=houses.csv data.context=4 model.kind=transformer model.width=2 "
    "model.heads=1 model.layers=1 optimizer.name=sgd",
    "compressed": f"{MLP} {HOUSES} run.local_ranks=2 parallel.compression=top_k parallel.compression_ratio=0.3",
    "diloco": f"{MLP} {HOUSES} run.local_ranks=2 parallel.strategy=diloco parallel.sync_every=3",
    "servers": f"{MLP} {HOUSES} run.local_ranks=2 parallel.strategy=parameter_server parallel.num_servers=2",
}
OF_FIRST = {"sgd": f"{MLP} {HOUSES} optimizer.name=sgd optimizer.momentum=0.5 model.heads=2 data.features=['0','area']"}
OF_LATER = {
    "autoencoder": f"{SMALL} {HOUSES} model.kind=autoencoder model.hidden=[2]",
    "pipeline": f"{MLP} {HOUSES} run.local_ranks=2 parallel.pipeline=2 parallel.cut=[2]",
}
TORCH = "training.dtype=float64 training.batch_size=8 optimizer.name=momentum optimizer.lr=0.05"
TORCH_MLP = f"{TORCH} {HOUSES} model.kind=mlp model.hidden=[4]"
SINCE_THIRD = {
    "tensor": f"{TORCH_MLP} run.local_ranks=2 parallel.tensor=2",
    "sharded": f"{TORCH_MLP} run.local_ranks=2 parallel.shard=parameters",
    "best": f"{MLP} {HOUSES} checkpoint.keep_best=loss",
    "private": f"{TORCH_MLP} privacy.noise=1 privacy.test_key=fixture data.normalize=none",
    "factory": f"{TORCH} {HOUSES} model.factory=own_code:network",
    "task": f"{TORCH} task.factory=own_code:Product",
}
SINCE_FIFTH = {
    "chunks": f"{MLP} data.source=hdf5 data.path=chunks.h5 data.order=chunks data.shuffle_bytes=512",
    "fields": f"{TORCH} task.kind=field_forecast data.path=waves.nc data.target=[height] data.features=[height,wind] "
    "data.history=2 training.rollout=2 model.channels=[2,2]",
}
SINCE_SIXTH = {
    "anomalies": f"{TORCH} task.kind=field_forecast data.path=seasons.nc data.target=[height] "
    "data.features=[height,wind] data.anomalies=true data.future_forcings=true data.bounds=auto model.wrap=true "
    "model.channels=[2,2]",
}
SINCE_NINTH = {
    "numpy-factory": f"{SMALL} {HOUSES} model.factory=own_numpy_code:network",
    # BatchNorm makes its weights depend on which rank gets a row.
    "mixed-rows": f"{TORCH} {HOUSES} model.factory=own_code:network run.local_ranks=2",
}
SINCE_TENTH = {
    "numpy-statistics": f"{SMALL} {HOUSES} model.factory=own_numpy_models:with_statistics run.local_ranks=2",
    "ids": f"{SMALL} data.source=npy data.path=ids.npz model.factory=own_numpy_models:with_ids",
}
STUDY_JOB = """\
[data]
source = "csv"
path = "houses.csv"
[model]
kind = "mlp"
hidden = [3]
engine = "numpy"
[training]
batch_size = 8
dtype = "float64"
[optimizer]
name = "adamw"
lr = 0.05
"""


def write_data(folder: Path) -> None:
    """Files that releases read by different rules."""
    random = np.random.default_rng(0)
    numbers, labels = random.normal(size=(30, 3)).round(2), np.arange(30) % 3
    rows = "".join(f"{row},{area},{target},{price}\n" for row, (area, target, price) in enumerate(numbers))
    (folder / "houses.csv").write_text(f",area,target,price\n{rows}")
    images = random.integers(0, 16, (30, 5, 5, 3), np.uint8)
    np.savez(folder / "images.npz", x_train=images[:24], y_train=labels[:24], x_test=images[24:], y_test=labels[24:])
    columns = {"a": numbers[:, 0], "label": labels, "__index_level_0__": np.arange(30)}
    pyarrow.parquet.write_table(pyarrow.table(columns), folder / "rows.parquet")
    with h5py.File(folder / "sea.nc", "w") as file:
        file["time"], file["label"] = np.arange(30.0), labels
        file["time"].make_scale("time")
        file["depth"] = (numbers[:, 0] * 40).astype(np.int8)
        file["depth"].attrs.update({"scale_factor": 0.5, "add_offset": 3.0, "_Unsigned": "true"})
        for name in ("depth", "label"):
            file[name].dims[0].attach_scale(file["time"])
    (folder / "job.toml").write_text(STUDY_JOB)


def write_chunks_and_fields(folder: Path) -> None:
    """The data of `SINCE_FIFTH`."""
    random = np.random.default_rng(1)
    with h5py.File(folder / "chunks.h5", "w") as file:
        file.create_dataset("x", data=random.normal(size=(60, 3)), chunks=(4, 3), compression="gzip")
        file["label"] = np.arange(60) % 3
    height = np.sin(np.arange(4) - 0.4 * np.arange(30)[:, None, None]) + 0.1 * random.normal(size=(30, 4, 4))
    height[:, 0, 0] = np.nan  # land
    variables = {"height": (("time", "lat", "lon"), height), "wind": ("time", random.normal(size=30))}
    coordinates = {
        "time": ("time", np.arange(30), {"units": "days since 2001-01-01"}),
        "lat": ("lat", [10.0, 30.0, 50.0, 70.0], {"units": "degrees_north"}),
        "lon": ("lon", [0.0, 10.0, 20.0, 30.0], {"units": "degrees_east"}),
    }
    xarray.Dataset(variables, coordinates).to_netcdf(folder / "waves.nc")


def write_seasons(folder: Path) -> None:
    """The data of `SINCE_SIXTH`: five years of months on a global grid."""
    random = np.random.default_rng(2)
    cycle = np.sin(np.arange(60) * np.pi / 6)[:, None, None]
    height = np.maximum(cycle + 0.3 * random.normal(size=(60, 4, 4)), 0).astype(np.float32)
    variables = {"height": (("time", "lat", "lon"), height), "wind": ("time", random.normal(size=60))}
    coordinates = {
        "time": np.arange("2001-01", "2006-01", dtype="datetime64[M]").astype("datetime64[ns]"),
        "lat": ("lat", [-60.0, -20.0, 20.0, 60.0], {"units": "degrees_north"}),
        "lon": ("lon", [0.0, 90.0, 180.0, 270.0], {"units": "degrees_east"}),
    }
    xarray.Dataset(variables, coordinates).to_netcdf(folder / "seasons.nc")


def make(commit: str, work: Path) -> None:
    """Write the fixtures of a commit; `work` is an empty folder."""
    code, project, continued = work / "code", work / "out" / "project", work / "out" / "continued"
    for folder in (code, project, continued):
        folder.mkdir(parents=True)
    archive = subprocess.run(["git", "archive", commit], cwd=REPOSITORY, check=True, capture_output=True).stdout
    subprocess.run(["tar", "x"], input=archive, cwd=code, check=True)

    def python(*arguments: str, ranks: int = 0) -> str:
        launcher = [str(Path(sys.executable).with_name("mpirun")), "-n", str(ranks)] if ranks else []
        command = [*launcher, sys.executable, *arguments]
        environment = {**os.environ, "PYTHONPATH": f"{code}:{REPOSITORY}/tests/releases"}
        return subprocess.run(command, cwd=project, env=environment, check=True, stdout=subprocess.PIPE).stdout.decode()

    def keep_weights(run: Path, name: str) -> None:
        newest = max(run.glob("checkpoints/step-*"))
        if commit == FIRST:
            shutil.copy(newest / "model.safetensors", continued / f"{name}.safetensors")
        else:
            python("-m", "hpctrain.checkpoint", "export", str(newest), str(continued / f"{name}.safetensors"))
        shutil.rmtree(run)

    write_data(project)
    jobs = OF_ALL | (OF_FIRST if commit == FIRST else OF_LATER)
    if commit not in (FIRST, SECOND):
        jobs = SINCE_THIRD | jobs
        python("-c", "import own_code; own_code.loop(4, 'run.dir=loop')")
        shutil.copytree(project / "loop", project / "copy")
        python("-c", "import own_code; own_code.loop(8, 'run.dir=copy')")
        keep_weights(project / "copy", "loop")
    if commit not in (FIRST, SECOND, THIRD, FOURTH):
        write_chunks_and_fields(project)
        jobs = SINCE_FIFTH | jobs
    if commit not in (FIRST, SECOND, THIRD, FOURTH, FIFTH):
        write_seasons(project)
        jobs = SINCE_SIXTH | jobs
    if commit not in (FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH):
        jobs = SINCE_NINTH | jobs
    if commit not in (FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH):
        np.savez(project / "ids.npz", x=np.arange(90).reshape(30, 3) % 5, y=np.arange(30) % 3)
        jobs = SINCE_TENTH | jobs
        python("-c", "import own_folds; own_folds.folds()")
        (project / "scores.json").rename(continued / "folds.json")
        shutil.rmtree(project / "folds")
        with suppress(subprocess.CalledProcessError):  # a stop has the exit code 75
            python("-c", "import own_folds; own_folds.folds(stop_at_step=6)")
    for name, settings in jobs.items():
        train = ["-m", "hpctrain.train", *settings.split(), *([] if commit == FIRST else ["run.curves=false"])]
        python(*train, f"run.dir=run-{name}", "training.max_steps=4")
        shutil.copytree(project / f"run-{name}", project / "copy")
        python(*train, "run.dir=copy", "run.resume=auto", "training.max_steps=8")
        keep_weights(project / "copy", name)
    for left_out in ("environment.json", "run.json", "steps.npz"):
        for path in project.glob(f"*/{left_out}"):
            path.unlink()
    study = ("--ranks", "1,2", "--mode", "strong", "--repeats", "1", "--steps", "8", "--out", "study")
    python("-m", "hpctrain.study", "job.toml", *study)
    keep_weights(project / "study/runs/strong-2-ranks-1", "study")
    for path in [*project.glob("study/runs/*/checkpoints"), *project.glob("study/figures"), *project.rglob("logs")]:
        shutil.rmtree(path)
    for pattern in ("*.png", "report.*", "results.csv", ".lock"):
        for path in [*project.rglob(pattern)]:
            path.unlink()
    bench = ("collectives", "--sizes", "4,4096", "--ops", "all_reduce", "--repeats", "3")
    python("-m", "hpctrain.bench", *bench, "--out", str(work / "out" / "tuning.json"), ranks=2)
    paths = {str(project): "/old/project", sys.prefix: "/old/venv", str(REPOSITORY): "/old/checkout", str(work): "/old"}
    remove_traces(work / "out", paths)
    pack([project, continued], work / "out" / "runs.zip")
    shutil.rmtree(REPOSITORY / "tests/releases" / commit, ignore_errors=True)
    shutil.copytree(work / "out", REPOSITORY / "tests/releases" / commit)


def pack(folders: list[Path], path: Path) -> None:
    """Move folders that lie beside `path` into that archive. It has no times, so equal files give an equal archive."""
    with zipfile.ZipFile(path, "w") as archive:
        for folder in folders:
            for file in sorted(filter(Path.is_file, folder.rglob("*"))):
                member = zipfile.ZipInfo(file.relative_to(path.parent).as_posix())
                archive.writestr(member, file.read_bytes(), zipfile.ZIP_DEFLATED)
    for folder in folders:
        shutil.rmtree(folder)


def remove_traces(folder: Path, paths: dict[str, str]) -> None:
    """Replace the paths, variables and name of this machine. Checkpoints stay, since they have checksums."""
    for path in folder.rglob("environment.json"):
        facts = json.loads(path.read_text())
        facts["variables"] = {}
        for node in facts["nodes"]:
            node.update(name="node", boot="")
        path.write_text(json.dumps(facts, indent=1))
    for path in folder.rglob("*.json"):
        if "checkpoints" in path.parts:
            continue
        text = before = path.read_text()
        for here, there in paths.items():
            text = text.replace(here, there)
        text = re.sub(rf'"{re.escape(socket.gethostname())}"', '"node"', text)
        if text != before:
            path.write_text(text)


if __name__ == "__main__":
    for release in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as temporary:
            make(release, Path(temporary).resolve())
