"""A Lightning script that trains until it is killed, with the arguments of `rank.py`. It does not import hpctrain."""

from __future__ import annotations

import os
import sys
import time
from math import sqrt
from pathlib import Path
from statistics import median
from typing import Any

import lightning
import torch
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy

from benchmarks.harness.models import adam, gpt


class TimedGpt(lightning.LightningModule):
    """Adds a line with the fields of `TimedStep` to its log after each update."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        rank = int(os.environ["RANK"])
        self.work = gpt(rank)
        self.model = self.work.model
        self.steps_file = folder / f"steps-{rank}"
        self.seconds: list[float] = []

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return adam(self.parameters())

    def training_step(self, _: Any) -> torch.Tensor:
        return self.work.loss(self.model)

    def optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        step, began = self.global_step, time.monotonic()
        super().optimizer_step(*args, **kwargs)
        self.seconds.append(time.monotonic() - began)
        with self.steps_file.open("a") as file:
            file.write(f"{os.getpid()} {step} {began} {time.monotonic()}\n")


class YoungDaly(lightning.Callback):
    """Saves at the best interval for the measured cost of a checkpoint."""

    def __init__(self, checkpoint: Path, seconds_between_kills: float) -> None:
        self.checkpoint = checkpoint
        self.seconds_between_kills = seconds_between_kills
        self.state: dict[str, Any] = {"saved": 0, "interval": 3, "costs": []}

    def state_dict(self) -> dict[str, Any]:
        return self.state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.state = state

    def on_train_batch_end(self, trainer: lightning.Trainer, module: TimedGpt, *_: Any) -> None:
        if trainer.global_step < self.state["saved"] + self.state["interval"]:
            return
        self.state["saved"], began = trainer.global_step, time.monotonic()
        trainer.save_checkpoint(self.checkpoint)
        self.state["costs"].append(time.monotonic() - began)
        cost = median(self.state["costs"])
        interval = (sqrt(2 * cost * self.seconds_between_kills) - cost) / median(module.seconds)
        self.state["interval"] = trainer.strategy.broadcast(max(1, round(interval)))


def main(contender: str, folder: Path, seconds_between_kills: float) -> None:
    checkpoint, saves_itself = folder / "last.ckpt", "torchrun" in contender
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=DDPStrategy(gradient_as_bucket_view=True),
        max_epochs=-1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[YoungDaly(checkpoint, seconds_between_kills)] if saves_itself else [],
        plugins=[AsyncCheckpointIO()] if saves_itself else [],
    )
    batches = torch.utils.data.DataLoader(range(10_000))
    trainer.fit(TimedGpt(folder), batches, ckpt_path=checkpoint if checkpoint.exists() else None)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), float(sys.argv[3]))
