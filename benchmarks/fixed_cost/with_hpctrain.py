"""One rank of hpctrain's interfaces for torch. It uses only public names, so that it runs with other checkouts."""

from __future__ import annotations

from typing import Any

import torch
from torch.nn.functional import cross_entropy

import hpctrain
from benchmarks.fixed_cost.torch_model import adam, dataset, evaluate, indexed_batches, network, train
from benchmarks.fixed_cost.work import BATCH_SIZE, RUN_SETTINGS, Work, serve


class Classifier(hpctrain.Task):
    def __init__(self, work: Work) -> None:
        self._work = work

    def model(self) -> torch.nn.Module:
        return network(self._work)

    def datasets(self) -> tuple[Any, Any]:
        return dataset(self._work), dataset(self._work)

    def loss(self, outputs: Any, batch: Any) -> torch.Tensor:
        return cross_entropy(outputs, batch[1], reduction="none")


def job(work: Work) -> float:
    job_file = work.write_job(hpctrain.init().rank, "torch")
    return float(hpctrain.fit(job_file, *work.task_settings()).summary["final"]["test_loss"])


def task(work: Work) -> float:
    return float(hpctrain.fit(Classifier(work), *work.task_settings()).summary["final"]["test_loss"])


def run(work: Work) -> float:
    with hpctrain.Run("fixed_cost", *RUN_SETTINGS, dir=work.run_dir) as run:
        model = network(work)
        model, optimizer = hpctrain.distribute(model, adam(model))
        training = run.loader(dataset(work), BATCH_SIZE, shuffle=False)
        validation = run.loader(dataset(work), BATCH_SIZE, shuffle=False)
        run.track(model=model, optimizer=optimizer)
        total = 0.0
        for _ in run.epochs(1):
            for inputs, labels in training:
                optimizer.zero_grad()
                loss = run.mean(cross_entropy(model(inputs), labels, reduction="none"))
                loss.backward()
                optimizer.step()
                run.step(loss=loss)
            model.eval()
            with torch.no_grad():
                for inputs, labels in validation:
                    total += float(run.sum(cross_entropy(model(inputs), labels, reduction="none")))
    return total / len(work.labels)


def distribute(work: Work) -> float:
    world, model = hpctrain.init(), network(work)
    model, optimizer = hpctrain.distribute(model, adam(model))
    train(model, optimizer, indexed_batches(work, world.rank, world.size))
    loss = evaluate(model, indexed_batches(work, world.rank, world.size))
    hpctrain.close(model)
    return loss


if __name__ == "__main__":
    hpctrain.init()
    serve(torch.nn.Flatten, "forward", job, task, run, distribute)
