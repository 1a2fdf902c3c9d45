"""Right programs that have state, of the kinds that public training code has.

They log their calls in files, because whatever undoes a call would also set back a counter in memory.
"""

import gc
import itertools
import os
import random
import sqlite3
import threading
from collections import deque
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Dataset, Subset, default_collate

LENGTH, SHARD_LENGTH = 8, 4
BATCH_SIZE, EPOCHS, RATE = 4, 2, 0.05
VALUES = np.sin(np.arange(3.0 * LENGTH)).reshape(LENGTH, 3)
LOADED = {}


def log(kind, *values):
    with Path(f"{os.environ['CALL_LOG']}.{kind}").open("a") as file:
        print(*values, file=file)


def write_files(folder):
    for shard in range(LENGTH // SHARD_LENGTH):
        with h5py.File(folder / f"shard-{shard}.h5", "w") as file:
            file["x"] = VALUES[shard * SHARD_LENGTH :][:SHARD_LENGTH]
    VALUES.tofile(folder / "values.bin")
    with closing(sqlite3.connect(folder / "values.db")) as database, database:
        database.execute("create table rows (a, b, c)")
        database.executemany("insert into rows values (?, ?, ?)", VALUES.tolist())


def seed_of_rank():
    return int(os.environ["PROGRAM_RANK"])


# ---- Datasets


class Rows(Dataset):
    def __init__(self):
        self.x = VALUES.copy()

    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        log("reads", index)
        row = torch.as_tensor(self.row(index))
        return row, row.sum()

    def row(self, index):
        return self.x[index]


class ScaledAtFirstRead(Rows):
    def __init__(self):
        self.x, self.is_scaled = 255 * np.tile(VALUES, 8192), False  # more than a check would copy

    def row(self, index):
        if not self.is_scaled:
            self.x /= 255
            self.is_scaled = True
        return self.x[index, :3]


class LoadedAtFirstRead(Rows):
    def __init__(self):
        self.x, self.lock = None, threading.Lock()

    def row(self, index):
        with self.lock:
            if self.x is None:
                log("reads", "load")
                self.x = np.fromfile("values.bin").reshape(-1, 3)
        return self.x[index]


class OneOpenShard(Rows):
    def __init__(self):
        self.shard, self.file = 0, h5py.File("shard-0.h5")

    def row(self, index):
        if index // SHARD_LENGTH != self.shard:
            self.file.close()
            self.shard = index // SHARD_LENGTH
            self.file = h5py.File(f"shard-{self.shard}.h5")
        return self.file["x"][index % SHARD_LENGTH]


class ShardInOneBuffer(Rows):
    def __init__(self):
        self.shard, self.buffer = 0, np.tile(VALUES[:SHARD_LENGTH], 16384)

    def row(self, index):
        if index // SHARD_LENGTH != self.shard:
            self.shard = index // SHARD_LENGTH
            self.buffer[:, :3] = VALUES[self.shard * SHARD_LENGTH :][:SHARD_LENGTH]
        return self.buffer[index % SHARD_LENGTH, :3].copy()


class FileOfEachProcess(Rows):
    def __init__(self):
        self.files = {}

    def row(self, index):
        if os.getpid() not in self.files:
            self.files[os.getpid()] = Path("values.bin").open("rb")  # noqa: SIM115
        file = self.files[os.getpid()]
        file.seek(24 * index)
        return np.frombuffer(file.read(24)).copy()


class Database(Rows):
    def __init__(self):
        self.cursor = sqlite3.connect("values.db").cursor()

    def row(self, index):
        return np.array(self.cursor.execute("select * from rows where rowid = ?", [index + 1]).fetchone())


class PreparedInPlace(Rows):
    def __init__(self):
        self.x, self.prepared = VALUES.copy(), set()

    def row(self, index):
        if index not in self.prepared:
            self.x[index] -= 0.5
            self.prepared.add(index)
        return self.x[index]


class CachedMethod(Rows):
    @lru_cache(maxsize=4)  # noqa: B019
    def row(self, index):
        log("reads", "miss")
        return self.x[index]


class GlobalCache(Rows):
    def row(self, index):
        if (key := (os.environ["CALL_LOG"], index)) not in LOADED:
            log("reads", "miss")
            LOADED[key] = self.x[index]
        return LOADED[key]


class FrameCleanedAtFirstRead(Rows):
    def __init__(self):
        self.frame, self.is_clean = pd.DataFrame(VALUES, columns=[*"abc"]), False

    def row(self, index):
        if not self.is_clean:
            self.frame["a"] = np.log1p(self.frame["a"].abs())
            self.is_clean = True
        return self.frame.iloc[index].to_numpy(copy=True)


class Curriculum(Rows):
    num_reads = 0

    def row(self, index):
        self.num_reads += 1
        return self.x[index] * min(1, self.num_reads / 12)


class FlippedCurriculum(Curriculum):
    def row(self, index):
        return super().row(index) * random.choice([-1, 1])


class EndlessRows(Rows):
    def __init__(self):
        self.rows = itertools.cycle(np.roll(VALUES, seed_of_rank(), axis=0))

    def row(self, index):
        return next(self.rows)


class OwnNoise(Rows):
    def __init__(self):
        self.x, self.random = VALUES.copy(), np.random.default_rng(seed_of_rank())

    def row(self, index):
        return self.x[index] + self.random.normal(size=3)


class SimulationPool(Rows):
    """Each read advances the state that it returns."""

    def row(self, index):
        self.x[index] = np.cos(self.x[index])
        return self.x[index].copy()


def wrapped():
    return Subset(ConcatDataset([ScaledAtFirstRead(), Curriculum()]), range(0, 2 * LENGTH, 2))


# ---- Collates


class Collate:
    def __call__(self, samples):
        log("collates", len(samples))
        x, y = default_collate(samples)
        return self.prepare(x), y

    def prepare(self, x):
        return x


class ReusedBuffer(Collate):
    def __init__(self):
        self.buffer = torch.zeros(LENGTH, 3, dtype=torch.float64)

    def prepare(self, x):
        return self.buffer[: len(x)].copy_(x)


class GrowingMask(Collate):
    num_batches = 0

    def prepare(self, x):
        self.num_batches += 1
        return x * (torch.arange(3) <= self.num_batches // 2)


class Mixup(Collate):
    def __init__(self):
        self.generator = torch.Generator().manual_seed(seed_of_rank())

    def prepare(self, x):
        return torch.lerp(x, x.flip(0), torch.rand((), generator=self.generator).item())


# ---- Models


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(3, 4), nn.Linear(4, 1)

    def forward(self, x):
        return self.last(self.first(self.prepare(x)).tanh())[:, 0]

    def prepare(self, x):
        return x


class CachedPositions(Net):
    def __init__(self):
        super().__init__()
        self.length, self.table = 0, None

    def prepare(self, x):
        if len(x) > self.length:
            self.length, self.table = len(x), torch.arange(len(x)).cos()[:, None]
        return x * self.table[: len(x)]


class InitialisedAtFirstCall(Net):
    is_initialised = False

    def prepare(self, x):
        if not self.is_initialised:
            self.first.weight.data.mul_(0.5)
            self.is_initialised = True
        return x


class NormalisesItsInput(Net):
    def prepare(self, x):
        return x.sub_(0.25).mul_(2)


class CountsAllCalls(Net):
    def __init__(self):
        super().__init__()
        self.register_buffer("num_calls", torch.zeros(()))

    def prepare(self, x):
        self.num_calls += 1
        return x * (1 - 0.9**self.num_calls)


class NoisyInEveryMode(Net):
    def __init__(self):
        super().__init__()
        self.generator = torch.Generator().manual_seed(seed_of_rank())

    def prepare(self, x):
        return x + torch.randn(x.shape, generator=self.generator, dtype=x.dtype)


class CarriesItsState(Net):
    hidden = 0.0

    def prepare(self, x):
        self.hidden = 0.5 * self.hidden + x.detach().mean(0)
        return x + self.hidden


# ---- Steps, which return a loss for each sample


def source_term_and_derivative(model, batch):
    x, _ = batch
    source = torch.from_numpy(np.cos(x.numpy()[:, 0]))
    with torch.enable_grad():
        x.requires_grad_()
        (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
    return (slope[:, 0] - source).square()


def shifts_its_targets(model, batch):
    x, y = batch
    y -= 1
    return (model(x) - y).square()


class MemoryBank:
    def __init__(self):
        self.outputs = deque([torch.zeros(())], maxlen=3)

    def __call__(self, model, batch):
        outputs = model(batch[0])
        losses = (outputs - batch[1] - sum(self.outputs)).square()
        self.outputs.append(outputs.detach().mean())
        return losses


class Replay:
    """It has the methods of a Dataset, but is the state of a step."""

    def __init__(self):
        self.rows = []

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]

    def __call__(self, model, batch):
        x, y = batch
        self.rows.append(x.mean(0))
        return (model(x + self[len(self) // 2]) - y).square()


@dataclass(frozen=True)
class Program:
    """The functions make its parts. Without a step, the loss is the squared error.

    `is_seeded_by_run`: loops and tasks give it other random numbers than plain torch does.
    """

    dataset: Callable = Rows
    collate: Callable = Collate
    model: Callable = Net
    step: Callable = lambda: None
    workers: int = 0
    is_seeded_by_run: bool = False


PROGRAMS = {
    "scaled-at-first-read": Program(ScaledAtFirstRead),
    "loaded-at-first-read": Program(LoadedAtFirstRead),
    "one-open-shard": Program(OneOpenShard),
    "shard-in-one-buffer": Program(ShardInOneBuffer),
    "file-of-each-worker": Program(FileOfEachProcess, workers=1),
    "database": Program(Database),
    "prepared-in-place": Program(PreparedInPlace),
    "cached-method": Program(CachedMethod),
    "global-cache": Program(GlobalCache),
    "frame-cleaned-at-first-read": Program(FrameCleanedAtFirstRead),
    "curriculum": Program(Curriculum),
    "counter-and-global-generator": Program(FlippedCurriculum, is_seeded_by_run=True),
    "endless-rows": Program(EndlessRows),
    "own-noise": Program(OwnNoise),
    "own-noise-in-a-worker": Program(OwnNoise, workers=1),
    "simulation-pool": Program(SimulationPool),
    "subset-of-a-concatenation": Program(wrapped),
    "reused-buffer": Program(collate=ReusedBuffer),
    "growing-mask": Program(collate=GrowingMask),
    "mixup": Program(collate=Mixup),
    "cached-positions": Program(model=CachedPositions),
    "initialised-at-first-call": Program(model=InitialisedAtFirstCall),
    "normalises-its-input": Program(model=NormalisesItsInput),
    "counts-all-calls": Program(model=CountsAllCalls),
    "noisy-in-every-mode": Program(model=NoisyInEveryMode),
    "carries-its-state": Program(model=CarriesItsState),
    "source-term-and-derivative": Program(step=lambda: source_term_and_derivative),
    "shifts-its-targets": Program(step=lambda: shifts_its_targets),
    "memory-bank": Program(step=MemoryBank),
    "replay": Program(step=Replay),
}


class Parts:
    """New objects of a program."""

    def __init__(self, program):
        torch.manual_seed(0)
        random.seed(0)
        self.model, self.collate, self.step = program.model().double(), program.collate(), program.step()
        self.training, self.validation = program.dataset(), program.dataset()
        self.workers = program.workers
        self.options = {"collate_fn": self.collate, "num_workers": self.workers}
        self.options["persistent_workers"] = self.workers > 0

    def losses(self, model, batch):
        log_batch(model, batch)
        return self.step(model, batch) if self.step else (model(batch[0]) - batch[1]).square()

    def optimizer(self):
        return torch.optim.SGD(self.model.parameters(), RATE)


def log_batch(model, batch):
    if model.training:
        log("batches", [part.tolist() for part in batch])


def log_weights(model):
    log("weights", torch.cat([weight.detach().flatten() for weight in model.parameters()]).tolist())


def train_each(train, folder, rank, part=slice(None)):
    """Call `train` with the parts and a run directory of each program. `folder` gets the logs.

    With ONLY_SEEDED_BY_RUN in the environment, the other programs are left out.
    """
    os.environ["PROGRAM_RANK"] = str(rank)
    for name, program in [*PROGRAMS.items()][part]:
        if "ONLY_SEEDED_BY_RUN" in os.environ and not program.is_seeded_by_run:
            continue
        gc.freeze()  # each fit collects garbage, and would search all modules
        os.environ["CALL_LOG"] = f"{folder}/{name}.rank-{rank}"
        train(Parts(program), f"{folder}/runs/{name}")
