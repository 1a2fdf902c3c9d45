"""A rank of the bare loop: streams its part of a table through a model, and writes one file of Parquet."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.products import use_faster_products
from hpctrain.base.importing import importing
from hpctrain.launch.fast_exit import fast_exit

with importing():
    import numpy as np
    import pyarrow as pa
    import torch
    from pyarrow import csv, parquet

HIDDEN = 256
BATCH_SIZE = 1024
BLOCK_BYTES = 2**23


def parquet_part(path: Path, rank: int, size: int) -> tuple[int, Iterator[pa.RecordBatch]]:
    """The number of rows in this rank's row groups, and their batches."""
    file = parquet.ParquetFile(path, pre_buffer=False)
    groups = np.array_split(np.arange(file.num_row_groups), size)[rank].tolist()
    length = sum(file.metadata.row_group(group).num_rows for group in groups)
    return length, (batch for group in groups for batch in file.iter_batches(row_groups=[group], use_threads=False))


def csv_part(path: Path, rank: int, size: int) -> tuple[int, Iterator[pa.Table]]:
    """The number of lines that begin in this rank's part of the bytes, and their tables."""
    with path.open() as file:
        options = csv.ReadOptions(column_names=file.readline().strip().replace('"', "").split(","), use_threads=False)
    types = csv.ConvertOptions(column_types=dict.fromkeys(options.column_names, "float64") | {"id": "int64"})
    first, stop = (path.stat().st_size * number // size for number in (rank, rank + 1))

    def blocks() -> Iterator[bytes]:
        with path.open("rb") as file:
            file.seek(first)
            file.readline()
            while file.tell() <= stop and (block := file.read(min(BLOCK_BYTES, stop - file.tell())) + file.readline()):
                yield block

    length = sum(block.count(b"\n") for block in blocks())
    return length, (csv.read_csv(pa.py_buffer(block), options, convert_options=types) for block in blocks())


@torch.inference_mode()
def main(folder: Path, data: Path, out: Path) -> None:
    from mpi4py.MPI import COMM_WORLD, Finalize

    saved = dict(np.load(folder / "run/preparation.npz"))
    features, classes = saved["features"].tolist(), saved["classes"].tolist()
    linear, relu = torch.nn.Linear, torch.nn.ReLU(inplace=True)
    model = torch.nn.Sequential(
        linear(len(features), HIDDEN), relu, linear(HIDDEN, HIDDEN), relu, linear(HIDDEN, len(classes))
    )
    model.load_state_dict(dict(zip(model.state_dict(), torch.load(folder / "weights.pt"), strict=True)))
    use_faster_products(model)
    length, tables = (csv_part if data.suffix == ".csv" else parquet_part)(data, COMM_WORLD.rank, COMM_WORLD.size)
    first = COMM_WORLD.scan(length) - length
    out.mkdir(exist_ok=True)
    writer = None
    for table in tables:
        raw = np.stack([table[name].to_numpy() for name in features]).T
        inputs = torch.from_numpy(((raw - saved["shift"]) / saved["divisor"]).astype(np.float32))
        probabilities = torch.cat([model(batch) for batch in inputs.split(BATCH_SIZE)]).softmax(dim=1)
        highest, chosen = probabilities.max(dim=1)
        result = pa.table(
            {
                "index": np.arange(first, first + len(table)),
                "prediction": pa.array(classes).take(chosen.numpy()),
                "probability": highest.numpy(),
                **{f"probability_{name}": probabilities[:, place].numpy() for place, name in enumerate(classes)},
                "id": table["id"],
            }
        )
        path = out / f"part-{COMM_WORLD.rank:05d}.parquet"
        writer = writer or parquet.ParquetWriter(path, result.schema, use_dictionary=["prediction"])
        writer.write_table(result)
        first += len(table)
    if writer:
        writer.close()
    Finalize()


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
    fast_exit(0)
