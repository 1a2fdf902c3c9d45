"""Trains with Lightning or Trainer for $EPOCHS, on augmented samples that are split with the seed $SPLIT."""

import os
import sys

import torch
from torch.utils.data import DataLoader, random_split

EPOCHS, RANKS = int(os.environ["EPOCHS"]), int(os.environ.get("WORLD_SIZE", "1"))
DECAY = float(os.environ["DECAY"])


class Points:
    def __init__(self):
        self.folder = f"/scratch/job-{EPOCHS}"

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return {"x": index / 12 + torch.rand(1)}


def split():
    return random_split(Points(), [8, 4], torch.Generator().manual_seed(int(os.environ["SPLIT"])))


class Line(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


if sys.argv[1] == "lightning":
    import lightning

    class Module(lightning.LightningModule):
        def setup(self, stage):
            self.line = Line(1, 1)
            self.parts = split()

        def train_dataloader(self):
            return DataLoader(self.parts[0], 2)

        def val_dataloader(self):
            return DataLoader(self.parts[1], 2)

        def training_step(self, batch, index):
            return self.line(**batch)

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01, weight_decay=DECAY)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    lightning.Trainer(max_epochs=EPOCHS, accelerator="cpu", devices=RANKS, **quiet).fit(Module())
else:
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments("out", num_train_epochs=EPOCHS, per_device_train_batch_size=4 // RANKS, use_cpu=True)
    args.weight_decay = DECAY
    training, validation = split()
    Trainer(Line(1, 1), args, train_dataset=training, eval_dataset=validation).train()
