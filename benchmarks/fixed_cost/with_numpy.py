"""One rank of the contenders on NumPy. It uses only public names, so that it runs with other checkouts."""

from __future__ import annotations

from functools import partial

import numpy as np

import hpctrain
from benchmarks.fixed_cost.nn_model import network
from benchmarks.fixed_cost.work import BATCH_SIZE, LEARNING_RATE, RUN_SETTINGS, Work, serve
from hpctrain import nn, optim

cross_entropy = partial(nn.cross_entropy, np)


def numpy_job(work: Work) -> float:
    job_file = work.write_job(hpctrain.init().rank, "numpy")
    return float(hpctrain.fit(job_file, *work.task_settings()).summary["final"]["test_loss"])


def numpy_loop(work: Work) -> float:
    with hpctrain.Run("fixed_cost", *RUN_SETTINGS, dir=work.run_dir) as run:
        model = network(work.num_layers)
        model, optimizer = hpctrain.distribute(model, optim.Adam(model.named_parameters(), LEARNING_RATE))
        training = run.loader((work.inputs, work.labels), BATCH_SIZE, shuffle=False)
        validation = run.loader((work.inputs, work.labels), BATCH_SIZE, shuffle=False)
        run.track(model=model, optimizer=optimizer)
        total = 0.0
        for _ in run.epochs(1):
            for inputs, labels in training:
                optimizer.zero_grad()
                loss = hpctrain.forward_backward(model, cross_entropy, inputs, labels)
                optimizer.step()
                run.step(loss=loss)
            model.eval()
            for inputs, labels in validation:
                total += float(cross_entropy(hpctrain.predict(model, inputs), labels)[0])
    return total * run.world.size / len(work.labels)


def numpy_plain(work: Work) -> float:
    world, model = hpctrain.init(), network(work.num_layers)
    optimizer = optim.Adam(model.named_parameters(), LEARNING_RATE)
    world.barrier()
    for rows in work.rows_of_batches(world.rank, world.size):
        optimizer.zero_grad()
        _, gradient, _ = cross_entropy(model.forward(work.inputs[rows]), work.labels[rows])
        model.backward(gradient / len(gradient))
        optimizer.step()
    model.eval()
    total = 0.0
    for rows in work.rows_of_batches(world.rank, world.size):
        total += float(cross_entropy(model.forward(work.inputs[rows]), work.labels[rows])[0])
    return total * world.size / len(work.labels)


if __name__ == "__main__":
    hpctrain.init()
    serve(nn.Flatten, "forward_pass", numpy_job, numpy_loop, numpy_plain)
