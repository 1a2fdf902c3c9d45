"""The jobs that are measured."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Case:
    """A job. A fifth of its samples are held out, and evaluated after each epoch.

    Attributes:
        source: the value of `data.source`.
        model: a function in `nets.py`.
        batch_size: over all ranks.
        script_workers: the processes of each DataLoader of the plain script.
    """

    source: str
    num_samples: int
    model: str
    batch_size: int
    epochs: int
    ranks: int = 2
    script_workers: int = 0
    contenders: tuple[str, ...] = ("hpctrain", "script", "script_prepared", "other")


WITH_AND_WITHOUT_WORKERS = ("hpctrain", "hpctrain_workers", "script", "script_workers", "other")
CASES = {
    "table": Case("parquet", 1_000_000, "mlp", batch_size=1024, epochs=2),
    "csv": Case("csv", 1_000_000, "mlp", batch_size=1024, epochs=2),
    "images": Case("npy", 50_000, "cnn", batch_size=256, epochs=4),
    "maps": Case("hdf5", 4000, "cnn", batch_size=32, epochs=3),
    "jpeg": Case("images", 4000, "cnn", batch_size=32, epochs=2, script_workers=1),
    "table-light": Case("parquet", 1_000_000, "light", batch_size=8192, epochs=10),
    "csv-light": Case("csv", 1_000_000, "light", batch_size=8192, epochs=10),
    "images-light": Case("npy", 50_000, "light", batch_size=512, epochs=10),
    "maps-light": Case("hdf5", 4000, "light", batch_size=64, epochs=10),
    "jpeg-light": Case("images", 4000, "light", batch_size=64, epochs=5, script_workers=1),
    "table-light-x10": Case("parquet", 10_000_000, "light", batch_size=8192, epochs=10),
    "jpeg-workers": Case(
        "images", 4000, "light", batch_size=64, epochs=1, ranks=1, contenders=WITH_AND_WITHOUT_WORKERS
    ),
}
CONTENDERS = sorted({name for case in CASES.values() for name in case.contenders})
