"""The jobs, and the files from which every tool reads one."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

DIGITS = Path(__file__).parents[2] / "hpctrain" / "data" / "digits.npz"
NUM_TEST_SAMPLES = 320


@dataclass(frozen=True)
class Job:
    """AdamW with a warm-up and a cosine, and with a validation and a save after each epoch. All batches are full.

    Attributes:
        model: a function in `work.py`.
        steps: of an epoch.
        batch_size: over all ranks.
        least_seconds: the fastest tool trains for at least so long, in more epochs if need be.
        cut: the first layer of each further stage, if the ranks form a pipeline.
    """

    model: str
    ranks: int
    epochs: int
    steps: int
    lr: float
    weight_decay: float
    warmup_steps: int
    dropout: float
    shuffle: bool = True
    batch_size: int = 64
    least_seconds: float = 0.0
    cut: Sequence[int] = ()
    micro_batches: int = 1

    def without_draws(self) -> Job:
        """Six steps, which all tools must compute alike."""
        return replace(self, epochs=2, steps=3, warmup_steps=2, dropout=0.0, shuffle=False)

    def write(self, folder: Path) -> None:
        """Write job.json for the scripts, job.toml for hpctrain, and the data."""
        with np.load(DIGITS) as digits:
            order = np.random.default_rng(0).permutation(len(digits["labels"]))
            x, y = (digits["images"][order, None] / 16).astype(np.float32), digits["labels"][order].astype(np.int64)
        train, test = slice(self.steps * self.batch_size), slice(-NUM_TEST_SAMPLES, None)
        np.savez(folder / "data.npz", x_train=x[train], y_train=y[train], x_test=x[test], y_test=y[test])
        (folder / "job.json").write_text(json.dumps(asdict(self)))
        stages = f"pipeline = {self.ranks}, cut = {[*self.cut]}, micro_batches = {self.micro_batches}"
        (folder / "job.toml").write_text(
            f"""
            run = {{dir = "run", curves = false}}
            data = {{source = "npy", path = "data.npz", normalize = "none", shuffle = {str(self.shuffle).lower()}}}
            model = {{factory = "benchmarks.trainers.work:network"}}
            training = {{epochs = {self.epochs}, batch_size = {self.batch_size}}}
            optimizer = {{name = "adamw", lr = {self.lr}, weight_decay = {self.weight_decay}}}
            schedule = {{name = "cosine", warmup_steps = {self.warmup_steps}}}
            checkpoint = {{every_steps = {self.steps}}}
            parallel = {{{stages if self.cut else ""}}}
            """
        )


_DIGITS = Job("cnn", ranks=2, epochs=15, steps=23, lr=0.005, weight_decay=0.0, warmup_steps=20, dropout=0.1)
JOBS = {
    "digits-2": _DIGITS,
    "digits-8": replace(_DIGITS, ranks=8),
    "transformer": Job(
        "transformer", 2, epochs=2, steps=14, lr=1e-4, weight_decay=0.01, warmup_steps=5, dropout=0.0, least_seconds=60
    ),
}
