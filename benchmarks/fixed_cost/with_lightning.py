"""One rank of Lightning, without its logger, its progress bar and its checkpoints."""

from __future__ import annotations

import logging
import os
import warnings
from typing import Any

from lightning import LightningModule, Trainer
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn

from benchmarks.fixed_cost.torch_model import adam, data_loader, network
from benchmarks.fixed_cost.work import Work, serve


class Classifier(LightningModule):
    def __init__(self, work: Work) -> None:
        super().__init__()
        self.network = network(work)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        loss = nn.functional.cross_entropy(self.network(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: list[Tensor]) -> None:
        self.log("test_loss", nn.functional.cross_entropy(self.network(batch[0]), batch[1]))

    def configure_optimizers(self) -> Any:
        return adam(self)


def lightning(work: Work) -> float:
    rank, num_ranks = int(os.environ["RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = Trainer(
        accelerator="cpu",
        devices=num_ranks,
        strategy=DDPStrategy(gradient_as_bucket_view=True) if num_ranks > 1 else "auto",
        plugins=[LightningEnvironment()],  # or Lightning would start MPI, to look for a cluster
        max_epochs=1,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Classifier(work), data_loader(work, rank, num_ranks), data_loader(work, rank, num_ranks))
    return float(trainer.callback_metrics["test_loss"])


if __name__ == "__main__":
    warnings.simplefilter("ignore")  # each sample would repeat Lightning's advice
    logging.disable(logging.WARNING)
    serve(nn.Flatten, "forward", lightning)
