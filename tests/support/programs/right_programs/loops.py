"""Trains the right programs in a loop or as tasks, or alike in plain torch: `loops.py WAY FOLDER [SETTING ...]`."""

import sys
from functools import partial

import torch
from table import BATCH_SIZE, EPOCHS, log_batch, log_weights, train_each
from torch.utils.data import DataLoader

import hpctrain

QUIET = "run.curves=false", "run.progress=none", "run.count_flops=false"


def plain_loop(parts, run_dir, *, as_task=False):
    world, model, optimizer = hpctrain.init(), parts.model, parts.optimizer()
    batches = torch.arange(len(parts.training)).view(-1, BATCH_SIZE)
    own = batches[:, world.rank :: world.size].tolist()
    if as_task:  # its ranks get blocks of a batch, and it begins with the trial of docs/reference/jobs.md
        own = batches.chunk(world.size, dim=1)[world.rank].tolist()
        example = parts.collate([parts.training[0], parts.training[1]])
        with torch.no_grad():
            parts.losses(model.eval(), [part.clone() for part in example])

    loader = DataLoader(parts.training, batch_sampler=own, **parts.options)
    validation = DataLoader(parts.validation, batch_sampler=own, **parts.options)
    for _ in range(EPOCHS):
        model.train()
        for batch in loader:
            optimizer.zero_grad()
            (parts.losses(model, batch).sum() / BATCH_SIZE).backward()
            for weight in model.parameters():
                if weight.grad is not None:
                    world.all_reduce(weight.grad)
            optimizer.step()
        evaluate(parts, validation)
    log_weights(model)


def evaluate(parts, loader):
    parts.model.eval()
    with torch.no_grad():
        for batch in loader:
            parts.losses(parts.model, batch)


def loop(parts, run_dir):
    with hpctrain.Run("right", *QUIET, *settings, dir=run_dir) as run:
        model, optimizer = hpctrain.distribute(parts.model, parts.optimizer())
        loader = run.loader(parts.training, BATCH_SIZE, shuffle=False, **parts.options)
        validation = run.loader(parts.validation, BATCH_SIZE, shuffle=False, **parts.options)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(EPOCHS):
            model.train()
            for batch in loader:
                optimizer.zero_grad()
                run.mean(parts.losses(model, batch)).backward()
                optimizer.step()
                run.step()
            evaluate(parts, validation)
        log_weights(model)


def task(parts, run_dir):
    class WithLoss(hpctrain.Task):
        def model(self):
            return parts.model

        def datasets(self):
            return parts.training, parts.validation

        def collate(self, samples):
            return parts.collate(samples)

        def optimizer(self, model):
            return parts.optimizer()

        def inputs(self, batch):
            log_batch(parts.model, batch)
            return batch[0]

        def loss(self, outputs, batch):
            return (outputs - batch[1]).square()

    class WithStep(WithLoss):
        def step(self, model, batch):
            return parts.losses(model, batch)

    training = f"training.batch_size={BATCH_SIZE}", f"training.epochs={EPOCHS}", "training.dtype=float64"
    others = "data.shuffle=false", f"data.workers={parts.workers}", f"run.dir={run_dir}"
    result = hpctrain.fit(WithStep() if parts.step else WithLoss(), *QUIET, *training, *others, *settings)
    log_weights(result.model)
    hpctrain.close(result.model)


way, folder, *settings = sys.argv[1:]
ways = {"loop": loop, "task": task, "plain_loop": plain_loop, "plain_task": partial(plain_loop, as_task=True)}
train_each(ways[way], folder, hpctrain.init().rank)
