"""The job as a script for the 1F1B schedule of torch.distributed.pipelining."""

from __future__ import annotations

import torch
from torch import distributed, nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.utils.data import DataLoader

from benchmarks.trainers import work


def main() -> None:
    distributed.init_process_group("gloo")
    job, rank = work.job(), distributed.get_rank()
    is_first, is_last = rank == 0, rank == job.ranks - 1
    train, test = (DataLoader(work.samples(part), job.batch_size) for part in ("train", "test"))
    edges = [0, *job.cut, None]
    module = work.network()[edges[rank] : edges[rank + 1]]
    stage = PipelineStage(module, rank, job.ranks, torch.device("cpu"))
    pipeline = Schedule1F1B(stage, job.micro_batches, nn.functional.cross_entropy)
    optimizer = work.adamw(module)
    schedule = work.cosine(optimizer)
    for _ in range(job.epochs):
        for images, labels in train:
            optimizer.zero_grad()
            pipeline.step(*[images] * is_first, target=labels if is_last else None)
            optimizer.step()
            schedule.step()
        module.eval()
        of_batches = []
        for images, labels in test:
            losses: list[torch.Tensor] = []
            with torch.no_grad():
                pipeline.eval(*[images] * is_first, target=labels if is_last else None, losses=losses)
            of_batches += losses
        module.train()
        if is_last:
            work.log_test_loss(torch.stack(of_batches).mean())
        torch.save([module.state_dict(), optimizer.state_dict(), schedule.state_dict()], f"last-{rank}.pt")
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
