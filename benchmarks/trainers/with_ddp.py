"""The job as a script for torchrun."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import distributed, nn

from benchmarks.harness.products import use_faster_products
from benchmarks.trainers import work


def main(save: Callable[[Any, str], None] = torch.save, *, is_tuned: bool = False) -> None:
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    train, test = (work.loader(part, rank, is_tuned=is_tuned) for part in ("train", "test"))
    module = work.network()
    if is_tuned:
        module = module.to(memory_format=torch.channels_last)
        use_faster_products(module)
    model = nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = work.adamw(model)
    schedule = work.cosine(optimizer)
    for epoch in range(work.job().epochs):
        work.set_epoch(train, epoch)
        for images, labels in train:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
            schedule.step()
        loss = work.part_of_test_loss(module, test)
        distributed.all_reduce(loss)
        if rank == 0:
            work.log_test_loss(loss)
            save([module.state_dict(), optimizer.state_dict(), schedule.state_dict()], "last.pt")


def finish() -> None:
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
    finish()
