"""The job as a script for Horovod."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import horovod.torch as hvd
import torch
from torch import nn

from benchmarks.harness.products import use_faster_products
from benchmarks.trainers import work


def main(save: Callable[[Any, str], None] = torch.save, *, is_tuned: bool = False) -> None:
    hvd.init()
    train, test = (work.loader(part, hvd.rank(), is_tuned=is_tuned) for part in ("train", "test"))
    model = work.network()
    if is_tuned:
        use_faster_products(model)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    optimizer = hvd.DistributedOptimizer(work.adamw(model), model.named_parameters())
    schedule = work.cosine(optimizer)
    for epoch in range(work.job().epochs):
        work.set_epoch(train, epoch)
        for images, labels in train:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
            schedule.step()
        loss = hvd.allreduce(work.part_of_test_loss(model, test), op=hvd.Sum)
        if hvd.rank() == 0:
            work.log_test_loss(loss)
            save([model.state_dict(), optimizer.state_dict(), schedule.state_dict()], "last.pt")


def finish() -> None:
    hvd.shutdown()


if __name__ == "__main__":
    main()
    finish()
