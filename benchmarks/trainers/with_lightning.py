"""The job as a script for Lightning, which starts the other ranks and saves each epoch by itself."""

from __future__ import annotations

from typing import Any

import lightning
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn

from benchmarks.trainers import work


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = work.network()

    def training_step(self, batch: list[Tensor]) -> Tensor:
        images, labels = batch
        return nn.functional.cross_entropy(self.network(images), labels)

    def validation_step(self, batch: list[Tensor]) -> None:
        self.log("test_loss", self.training_step(batch), sync_dist=True)

    def on_validation_end(self) -> None:
        if self.trainer.is_global_zero:
            work.log_test_loss(self.trainer.callback_metrics["test_loss"])

    def configure_optimizers(self) -> Any:
        optimizer = work.adamw(self)
        return [optimizer], [{"scheduler": work.cosine(optimizer), "interval": "step"}]


def main() -> None:
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=work.job().ranks,
        strategy=DDPStrategy(gradient_as_bucket_view=True),
        max_epochs=work.job().epochs,
        num_sanity_val_steps=0,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Classifier(), work.loader("train", trainer.global_rank), work.loader("test", trainer.global_rank))


if __name__ == "__main__":
    main()
