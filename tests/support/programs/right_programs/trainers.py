"""Trains some right programs as an unchanged script: `trainers.py lightning|transformers FOLDER PART NUM_PARTS`."""

import os
import sys

import torch
from table import BATCH_SIZE, EPOCHS, RATE, log_weights, train_each
from torch.utils.data import DataLoader


def lightning(parts, run_dir):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = parts.model

        def training_step(self, batch):
            return parts.losses(self.model, batch).mean()

        def validation_step(self, batch):
            parts.losses(self.model, batch)

        def configure_optimizers(self):
            return parts.optimizer()

    size = int(os.environ["WORLD_SIZE"])
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    strategy = "ddp_find_unused_parameters_true" if size > 1 else "auto"
    trainer = pl.Trainer(max_epochs=EPOCHS, devices=size, strategy=strategy, inference_mode=False, **quiet)
    loaders = [DataLoader(data, BATCH_SIZE // size, **parts.options) for data in (parts.training, parts.validation)]
    trainer.fit(Module(), *loaders)
    log_weights(parts.model)


def transformers(parts, run_dir):
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.model = parts.model

        def forward(self, x, labels):
            return {"loss": parts.losses(self.model, (x, labels)).mean()}

    def collate(samples):
        return dict(zip(["x", "labels"], parts.collate(samples), strict=True))

    size = int(os.environ["WORLD_SIZE"])
    options = {"num_train_epochs": EPOCHS, "per_device_train_batch_size": BATCH_SIZE // size, "learning_rate": RATE}
    options |= {"eval_strategy": "epoch", "save_strategy": "no", "use_cpu": True, "report_to": [], "disable_tqdm": True}
    options |= {"dataloader_num_workers": parts.workers, "remove_unused_columns": False}
    arguments = TrainingArguments(run_dir, ddp_find_unused_parameters=True, **options)
    Trainer(Model(), arguments, collate, train_dataset=parts.training, eval_dataset=parts.validation).train()
    log_weights(parts.model)


way, folder, part, num_parts = sys.argv[1:]
programs = slice(int(part), None, int(num_parts))
train_each({"lightning": lightning, "transformers": transformers}[way], folder, os.environ["RANK"], programs)
