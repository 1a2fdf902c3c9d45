"""The training of the script for torchrun: DDP, a log, an evaluation after each epoch, and a checkpoint at the end."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor, distributed, nn

from benchmarks.harness.products import use_faster_products
from benchmarks.whole_jobs import nets
from benchmarks.whole_jobs.cases import Case
from benchmarks.whole_jobs.script_data import Arrays, Jpegs, Prepared

Data = Arrays | Jpegs | Prepared


def local_batches(data: Data, ids: Tensor, case: Case) -> Iterator[tuple[Tensor, Tensor]]:
    rank = distributed.get_rank()
    order = [batch[rank :: case.ranks] for batch in ids.split(case.batch_size) if len(batch) >= case.ranks]
    for local_ids, inputs in zip(order, data.batches(order), strict=True):
        yield inputs, data.labels[local_ids]


@torch.no_grad()
def evaluate(module: nn.Module, data: Data, ids: Tensor, case: Case) -> float:
    num_right = sum((module(inputs).argmax(1) == labels).sum() for inputs, labels in local_batches(data, ids, case))
    distributed.all_reduce(num_right)
    return int(num_right) / len(ids)


def train(case: Case, path: Path, folder: Path, *, workers: int, prepare_once: bool) -> None:
    distributed.init_process_group("gloo")
    torch.manual_seed(0)
    data: Data = Jpegs(path, workers) if case.source == "images" else Arrays(case.source, path)
    test_ids, train_ids = torch.randperm(len(data.labels)).tensor_split([len(data.labels) // 5])
    if isinstance(data, Arrays):
        data.fit(train_ids)
    if prepare_once:
        data = Prepared(data, case.batch_size // case.ranks)

    module = getattr(nets, case.model)(data.shape, int(data.labels.max()) + 1).to(memory_format=torch.channels_last)
    use_faster_products(module)
    model = nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.001, fused=True)

    summary = {"first_step_at": time.time(), "steps": 0, "train_seconds": 0.0}
    with (folder / f"rank-{distributed.get_rank()}.jsonl").open("w") as log:
        for _ in range(case.epochs):
            began = time.perf_counter()
            for inputs, labels in local_batches(data, train_ids[torch.randperm(len(train_ids))], case):
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(inputs), labels)
                loss.backward()
                optimizer.step()
                print(json.dumps({"loss": loss.item()}), file=log)
                summary["steps"] += 1
            summary["train_seconds"] += time.perf_counter() - began
            summary["final"] = {"test_accuracy": evaluate(module, data, test_ids, case)}

    if distributed.get_rank() == 0:
        with (folder / "checkpoint.pt").open("wb") as file:
            torch.save([module.state_dict(), optimizer.state_dict()], file)
            file.flush()
            os.fsync(file.fileno())
        summary["samples_per_second"] = case.epochs * len(train_ids) / summary["train_seconds"]
        (folder / "summary.json").write_text(json.dumps(summary))
    distributed.barrier()
    del data  # which ends its workers
    os._exit(0)  # hpctrain skips Python's clean-up too, in which a rank of this script hangs now and then
