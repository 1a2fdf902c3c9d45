"""A Lightning script with state that no checkpoint holds, chosen by its argument. STOP is the step of a request."""

import os
import signal
import sys
import time
from itertools import islice

import lightning.pytorch as pl
import pandas
import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

FEATURE = sys.argv[1]
torch.manual_seed(0)
points = torch.randn(16, 3)
pairs = TensorDataset(points, torch.zeros(16))
last_loss = None


class Labelled(Dataset):
    def __init__(self):
        self.large, self.table = torch.zeros(17_000_000), pandas.DataFrame({"label": [0.0] * 16})

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return points[index], self.large[index] + float(self.table.label[index]) + pairs[index][1]


class Epochs:
    """Cuts them from one stream."""

    def __init__(self):
        self.stream = ((point[None], point[:1]) for point in points)

    def __iter__(self):
        return islice(self.stream, 4)


class Resampled(DataLoader):
    def __iter__(self):
        return iter(self.inner)


class Curve(pl.loggers.Logger):
    name, version = "curve", 0

    def __init__(self):
        self.tables = {}

    def log_hyperparams(self, *_):
        pass

    def log_metrics(self, metrics, step):
        self.tables.setdefault("loss", pandas.Series(dtype=float))[step] = metrics["loss"]


class Output:
    def __init__(self, values):
        self.values = values


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 1)
        self.began, self.seconds, self.losses = time.time(), 0.0, []

    def on_train_epoch_start(self):
        if FEATURE == "resampled":
            loader.inner = DataLoader(Subset(pairs, torch.randperm(16).tolist()), 4)

    def training_step(self, batch, index):
        global last_loss
        if self.global_step + 1 == int(os.environ["STOP"]):
            signal.raise_signal(signal.SIGUSR1)
        self.output = Output(self.layer(batch[0])[:, 0])
        last_loss = (self.output.values - batch[1]).square().mean()
        self.seconds += time.time() - self.began
        self.began = time.time()
        self.log("loss", last_loss)
        return last_loss

    def on_train_epoch_end(self):
        if FEATURE == "labels":
            loader.dataset.large += 1
            loader.dataset.table["label"] += 1
            pairs.tensors[1].add_(1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


if FEATURE == "stream":
    loader = Epochs()
else:
    loader = (Resampled if FEATURE == "resampled" else DataLoader)(Labelled() if FEATURE == "labels" else pairs, 4)
    loader.inner = DataLoader(pairs, 4)
logger = Curve() if FEATURE == "logger" else pl.loggers.CSVLogger(".")
pl.Trainer(max_epochs=4, accelerator="cpu", logger=logger, log_every_n_steps=1).fit(Model(), loader)
