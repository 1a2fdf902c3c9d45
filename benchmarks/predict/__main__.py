"""What does `hpctrain predict` cost beside a bare loop of Arrow and PyTorch?

An MLP with two hidden layers of 256 classifies rows of 20 numbers. Both write the same columns as Parquet, including a
kept id, and their results must agree. A time is that of the whole launch; memory is the resident peak of the largest
rank. The bare loop knows the types of the columns, checks nothing, and cannot resume. Like the command, it keeps freed
memory, collects no garbage while it imports, and ends without the interpreter's clean-up.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch
from pyarrow import csv, parquet

import hpctrain
from benchmarks.harness.arguments import parser, positive, positive_numbers, some_of
from benchmarks.harness.launch import KEEPING_FREED_MEMORY, finish, start, tuned
from benchmarks.harness.measure import in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample
from benchmarks.predict.bare import HIDDEN

WRITERS = {"parquet": parquet.ParquetWriter, "csv": csv.CSVWriter}
FEATURES = [f"x{number}" for number in range(20)]
GROUP_ROWS = 125_000
LONGEST_SECONDS = 1800
WITH_PEAK = """
import pathlib, resource, subprocess, sys
subprocess.run(sys.argv[2:], check=True)
pathlib.Path(sys.argv[1]).write_text(str(1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss))
"""


def main() -> None:
    options = parser(__doc__, repeats=7)
    options.add_argument("--ranks", type=positive, default=2, help="of both contenders")
    options.add_argument("--formats", type=some_of(WRITERS), default="parquet,csv", help="of the input")
    options.add_argument("--rows", type=positive_numbers, help="a million; with --memory also ten million")
    options.add_argument("--memory", action="store_true", help="measure memory instead of time")
    options.add_argument("--generate", action="store_true", help="measure generated text instead, with other options")
    if "--generate" in sys.argv:
        from benchmarks.predict import generate

        generate.main()
        return
    asked = options.parse_args()
    lengths = asked.rows or ([10**6, 10**7] if asked.memory else [10**6])

    def samples() -> Iterator[Sample]:
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            train(folder)
            for kind, rows in product(asked.formats, lengths):
                data = write_rows(folder / f"new.{kind}", rows)
                for repeat, name in in_turns(["hpctrain", "bare"], asked.repeats):
                    seconds, peak = launch(name, folder, data, asked.ranks)
                    case = {"format": kind, "rows": rows, "ranks": asked.ranks}
                    yield Sample(case, name, repeat, peak if asked.memory else seconds)
                check_same(folder)

    unit, variant = ("MiB", "memory") if asked.memory else ("s", "")
    report = Report("predict", (__doc__ or "").strip(), unit, {"times bare": {"hpctrain": ["bare"]}}, variant=variant)
    publish(samples(), report, asked)


def table_of(rows: range) -> pa.Table:
    values = np.random.default_rng(rows.start).normal(size=(len(FEATURES), len(rows))).round(4)
    return pa.table({"id": np.arange(rows.start, rows.stop), **dict(zip(FEATURES, values, strict=True))})


def write_rows(path: Path, rows: int) -> Path:
    with WRITERS[path.suffix[1:]](path, table_of(range(0)).schema) as writer:
        for first in range(0, rows, GROUP_ROWS):
            writer.write_table(table_of(range(rows)[first : first + GROUP_ROWS]))
    return path


def train(folder: Path) -> None:
    """Writes a run, and its weights for the bare loop."""
    table = table_of(range(2000)).drop_columns("id")
    labels = np.array(["low", "middle", "high"])[np.digitize(table["x0"], [-0.5, 0.5])]
    parquet.write_table(table.append_column("label", [labels]), folder / "train.parquet")
    data = ["data.source=parquet", f"data.path={folder}/train.parquet", f"run.dir={folder}/run", "training.epochs=2"]
    model = ["model.kind=mlp", "model.engine=torch", f"model.hidden=[{HIDDEN},{HIDDEN}]"]
    finish(start(["-m", "hpctrain.train", *data, *model], 1, stdout=subprocess.DEVNULL), LONGEST_SECONDS)
    torch.save([*hpctrain.load_model(folder / "run").module.state_dict().values()], folder / "weights.pt")


def launch(name: str, folder: Path, data: Path, ranks: int) -> tuple[float, int]:
    """The seconds, and the most bytes of any process."""
    out = folder / name
    shutil.rmtree(out, ignore_errors=True)
    commands = {
        "hpctrain": ["hpctrain", "predict", folder / "run", "--data", data, "--out", out, "--keep", "id"],
        "bare": ["benchmarks.predict.bare", folder, data, out],
    }
    command = ["-m", *map(str, commands[name])]
    wrapper = [sys.executable, "-c", WITH_PEAK, str(folder / "peak")]
    environment = tuned(ranks)
    if name == "bare":
        environment |= KEEPING_FREED_MEMORY
    began = time.perf_counter()
    finish(start(command, ranks, environment, stdout=subprocess.DEVNULL, wrapper=wrapper), LONGEST_SECONDS)
    return time.perf_counter() - began, int((folder / "peak").read_text())


def check_same(folder: Path) -> None:
    """Rounding may decide between two classes that are equally probable."""
    ours, bare = (parquet.read_table(folder / name) for name in ("hpctrain", "bare"))
    np.testing.assert_equal(sorted(ours.column_names), sorted(bare.column_names))
    for name in {*ours.column_names} - {"prediction"}:
        np.testing.assert_allclose(ours[name], bare[name], rtol=0, atol=1e-5, err_msg=name)
    is_clear = bare["probability"].to_numpy() > 0.501
    np.testing.assert_array_equal(ours["prediction"].filter(is_clear), bare["prediction"].filter(is_clear))


if __name__ == "__main__":
    main()
