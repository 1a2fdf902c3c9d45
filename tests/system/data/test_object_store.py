"""Training from an object store on loopback, with credentials of the environment that nothing may write down."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from support.s3 import SECRET, moto_s3

TABLE = ("data.source=parquet", "data.target=label", "data.partition=range")
SETTINGS = (*TABLE, "model.engine=numpy", "model.kind=mlp", "training.epochs=2", "training.batch_size=32")


@pytest.fixture
def store() -> Iterator[dict[str, str]]:
    with moto_s3() as environment:
        yield environment


@pytest.mark.slow
def test_it_trains_from_a_bucket_as_from_a_disk(launch: Callable, store: dict[str, str], tmp_path: Path) -> None:
    pa, pq = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    x = np.random.default_rng(0).normal(size=(400, 4)).astype(np.float32)
    for region, part in {"north": x[:200], "south": x[200:]}.items():
        folder = tmp_path / "table" / "year=2024" / f"region={region}"
        folder.mkdir(parents=True)
        columns = {name: part[:, place] for place, name in enumerate("abcd")}
        pq.write_table(pa.table({**columns, "label": (part[:, 0] > 0).astype(int)}), folder / "part-0.parquet", 50)
    bucket = pytest.importorskip("s3fs").S3FileSystem()
    bucket.put(str(tmp_path / "table"), "bucket/table", recursive=True)
    weights = []
    for name, path in {"disk": str(tmp_path / "table"), "store": "s3://bucket/table"}.items():
        run = tmp_path / name
        done = launch(
            *("python", "-m", "hpctrain.train", f"data.path={path}", f"run.dir={run}", *SETTINGS), ranks=2, env=store
        )
        assert done.returncode == 0
        weights.append(json.loads((run / "summary.json").read_text())["weights_sha256"])
        written = [file.read_bytes() for file in run.rglob("*") if file.is_file()]
        assert not any(SECRET.encode() in text for text in [*written, done.stdout.encode(), done.stderr.encode()])
    assert weights[0] == weights[1]
