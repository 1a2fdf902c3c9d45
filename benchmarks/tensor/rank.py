"""One rank of `tensor`, which starts it through mpirun: measures contenders on one model."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from math import isclose, prod
from pathlib import Path
from typing import Any

import numpy as np
import torch
from mpi4py import MPI

import hpctrain
from benchmarks.harness.contenders import gloo
from benchmarks.harness.local_shards import on_local_shards
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.models import sgd
from benchmarks.harness.peak_memory import warm_up
from benchmarks.harness.pss import mappings, total
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.assembly.axes import ModelAxes, tensor_axis
from hpctrain.assembly.parallelize import split_model
from hpctrain.data.batch import Batch
from hpctrain.job.load import load_parallel
from hpctrain.job.sections.training import Training
from hpctrain.job.settings import Model
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.model_parallel.tensor.torch_split_classes import split_cross_entropy
from hpctrain.models.build import built_in_model
from hpctrain.nn import torch_loss
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.engines.build_loss import build_loss
from hpctrain.train.engines.torch_engine import TorchEngine
from hpctrain.train.step import JobStep

MODELS: Mapping[str, tuple[Model, tuple[int, ...], int, int]] = {
    "gpt": (Model(kind="transformer", layers=6, width=384, heads=8), (128,), 256, 8),
    "mlp": (Model(kind="mlp", hidden=[2048] * 6), (2048,), 10, 128),
}
"""10.9 M and 25.2 M weights: settings, shape of a sample, outputs, samples of a step."""
LOSS_TOLERANCE = 1e-5
STATE_BYTES = 12  # for each weight: itself, its gradient, its momentum
Step = Callable[[], float]
"""Train on the batch; returns its mean loss, on every rank."""


def batch_of(model: str) -> tuple[np.ndarray, np.ndarray]:
    """Inputs and targets: random numbers of a fixed seed."""
    _, shape, outputs, samples = MODELS[model]
    random = np.random.default_rng(0)
    if model == "gpt":
        tokens = random.integers(0, outputs, (samples, shape[0] + 1))
        return tokens[:, :-1], tokens[:, 1:]
    return random.standard_normal((samples, *shape), np.float32), random.integers(0, outputs, samples)


def blocks_of(model: str, axis: TensorAxis | None = None) -> Any:
    """The same weights for all contenders."""
    settings, shape, outputs, _ = MODELS[model]
    blocks = built_in_model(settings, input_shape=shape, num_outputs=outputs, seed=0, dtype="float32")
    return split_model(blocks, ModelAxes(tensor=axis)) if axis else blocks


def alone(model: str) -> Step:
    """An ordinary loop of one process, with as many threads as torch has."""
    return _loop(model, blocks_of(model).build().model)


def dtensor(model: str) -> Step:
    """torch.distributed.tensor over Gloo: every second linear layer is cut by its outputs, the next by its inputs."""
    # Imported here: that takes seconds.
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    comm, (module, linear) = MPI.COMM_WORLD, _of_torch_layers(model)
    plan: dict[str, Any] = {
        name: RowwiseParallel() if number % 2 else ColwiseParallel() for number, name in enumerate(linear)
    }
    if len(linear) % 2:
        plan[[*linear][-1]] = ColwiseParallel(output_layouts=Replicate())
    for name, layer in module.named_modules():
        if name.endswith("qkv"):  # so that a rank's rows are query, key and value of its heads
            for parameter in layer.parameters():
                parameter.data = parameter.data.unflatten(0, (3, comm.size, -1)).transpose(0, 1).flatten(0, 2)
        elif name.endswith("attention"):
            layer.heads //= comm.size
            layer.kv_heads //= comm.size
    parallelize_module(module, init_device_mesh("cpu", (comm.size,)), plan)
    return _loop(model, module, on_local_shards(module, sgd))


def own_loop(model: str) -> Step:
    """The same cuts by `distribute`, whose weights and activations look whole to the loop."""
    module, linear = _of_torch_layers(model)
    placements: dict[str, Any] = {
        name: hpctrain.row() if number % 2 else hpctrain.column(3 if name.endswith("qkv") else 1)
        for number, name in enumerate(linear)
    }
    if len(linear) % 2:
        placements[[*linear][-1]] = hpctrain.column(gather=True)
    for name, _ in module.named_modules():
        if name.endswith("attention"):
            placements[name] = hpctrain.divided("heads", "kv_heads")
    optimizer, example = sgd(module.parameters()), torch.from_numpy(batch_of(model)[0][:2])
    hpctrain.distribute(
        module,
        optimizer,
        tensor=MPI.COMM_WORLD.size,
        order=["tensor"],
        placements=placements,
        example_inputs=(example,),
    )
    return _loop(model, module, optimizer)


def _of_torch_layers(model: str) -> tuple[Any, dict[str, torch.nn.Module]]:
    """The module, and its linear layers by name: torch's own, since those of jobs take no DTensor."""
    module = blocks_of(model).build().model
    linear = {name: layer for name, layer in module.named_modules() if isinstance(layer, torch.nn.Linear)}
    for layer in linear.values():
        layer.__class__ = torch.nn.Linear
    return module, dict(linear)


def ours(model: str) -> Step:
    """What a job with parallel.tensor=N does in a step."""
    group = hpctrain.init()
    settings = load_parallel({"tensor": group.size})
    axes = Plan.axes_of(Plan.fit(settings, group.size), group)
    blocks = blocks_of(model, tensor_axis(axes["tensor"]))
    stage = blocks.build()
    module = stage.model
    loss = build_loss("cross_entropy", Training(), torch_loss.LOSSES, split_cross_entropy, stage.classes)
    engine = TorchEngine(module, sgd(module.parameters()), loss=loss)
    plan = Plan.build(group, module, engine.optimizer, settings, axes=axes, parts=blocks.parts)
    synchronizer = Synchronizer(
        plan, module, engine.optimizer, read_gradients=False, clip_norm=0.0, warn=print, division=ModelDivision
    )
    inputs, targets = batch_of(model)
    batch, timer = Batch(inputs, targets, np.arange(len(inputs)), len(inputs), 0, 0), StepTimer(group.traffic)
    step = JobStep(engine, synchronizer, timer)
    return lambda: step.run(batch, 0.01, Votes()).sums.means()["loss"]


def _loop(model: str, module: torch.nn.Module, given: torch.optim.Optimizer | None = None) -> Step:
    inputs, targets = map(torch.from_numpy, batch_of(model))
    optimizer = given or sgd(module.parameters())

    def step() -> float:
        optimizer.zero_grad()
        loss = torch_loss.cross_entropy(module(inputs), targets)[0] / len(inputs)
        loss.backward()
        optimizer.step()
        return loss.item()

    return step


CONTENDERS: Mapping[str, Callable[[str], Step]] = {
    "serial": alone,
    "threads": alone,
    "dtensor": dtensor,
    "hpctrain": ours,
    "own_loop": own_loop,
}


ALONE = ("serial", "threads")  # who compute on the first rank


def state_bytes(model: str, ranks: int) -> int:
    """The formula: of weights, gradients and momentum on the first of so many ranks."""
    module = blocks_of(model, TensorAxis(0, ranks)).build().model
    return STATE_BYTES * sum(prod(parameter.shape) for parameter in module.parameters())


def seconds_of(contender: str, step: Step, threads: int) -> float:
    """Of one step on the slowest rank, after one that is not counted. All ranks; those with nothing to do sleep."""
    group = hpctrain.init()
    if contender not in ALONE:
        return slowest_rank_seconds(MPI.COMM_WORLD, step, calls=1, warm_up=1)
    seconds = 0.0
    if group.rank == 0:
        torch.set_num_threads(threads if contender == "threads" else 1)
        seconds = slowest_rank_seconds(MPI.COMM_SELF, step, calls=1, warm_up=1)
        torch.set_num_threads(1)
    group.comm.idle_barrier()
    return float(MPI.COMM_WORLD.bcast(seconds))


def held_bytes(make: Callable[[str], Step], model: str) -> float:
    """What training adds to a rank, between steps; mean over ranks."""
    comm = MPI.COMM_WORLD
    warm_up(torch.float32)
    before = total(mappings())
    comm.Barrier()
    step = make(model)
    for _ in range(3):
        step()
    comm.Barrier()
    held: int = comm.allreduce(total(mappings()) - before)
    comm.Barrier()
    return held / comm.size


def main() -> None:
    """Measure, and append the samples to a file on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True, choices=MODELS)
    parser.add_argument("--contenders", required=True, help="comma-separated")
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--memory", action="store_true", help="bytes of one contender, not seconds")
    parser.add_argument("--address", default="127.0.0.1", help="of rank 0, for Gloo")
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    hpctrain.init()
    torch.set_num_threads(1)
    comm, names = MPI.COMM_WORLD, asked.contenders.split(",")
    case = {"model": asked.model, "ranks": comm.size}
    with gloo(asked.address):
        if asked.memory:
            samples = [Sample(case, names[0], 0, held_bytes(CONTENDERS[names[0]], asked.model))]
            if names[0] == "hpctrain":
                samples.append(Sample(case, "formula", 0, state_bytes(asked.model, comm.size)))
        else:
            keep_freed_memory()  # as jobs do
            steps = {name: CONTENDERS[name](asked.model) for name in names if comm.rank == 0 or name not in ALONE}
            samples = [
                Sample(case, name, repeat, seconds_of(name, steps.get(name, float), comm.size))
                for repeat, name in in_turns(names, asked.repeats)
            ]
            losses = {name: step() for name, step in steps.items()}
            if not isclose(min(losses.values()), max(losses.values()), rel_tol=LOSS_TOLERANCE):
                raise SystemExit(f"contenders have different losses: {losses}")
        if comm.rank == 0:
            append_samples(asked.out, samples)


if __name__ == "__main__":
    main()
