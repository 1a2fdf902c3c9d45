"""One rank of `compositions`, which starts it through mpirun: a small GPT on every mesh of the ranks, in every way.

Each trains a few steps, and is held against one process with the same batches: losses, norms of gradients, weights.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, fields, replace
from itertools import islice, product
from pathlib import Path
from typing import Any, get_args

import numpy as np

from hpctrain.arrays.library import on_host
from hpctrain.arrays.parts import read_part
from hpctrain.comm.operation import Op
from hpctrain.errors import InputError
from hpctrain.job.load import load_job
from hpctrain.job.settings import Parallel
from hpctrain.launch.world import World, join
from hpctrain.layout.blocks import blocks
from hpctrain.run.votes import Votes
from hpctrain.train.build_trainer import build_trainer
from hpctrain.train.run import run_of
from hpctrain.train.step import JobStep

STATES = {
    "replicated": ["parallel.gradient_sync=replicated"],
    "node_shared": ["parallel.gradient_sync=node_shared"],
    "shard=optimizer": ["parallel.shard=optimizer"],
    "shard=gradients": ["parallel.shard=gradients"],
    "shard=parameters": ["parallel.shard=parameters"],
}
AXES = ("data", "pipeline", "tensor", "domain")
SCHEDULES = get_args(Parallel.model_fields["schedule"].annotation)
TWO_CHUNKS = ("interleaved_1f1b", "zb_v")  # of the model on each stage
STEPS, SAMPLES, LAST, CONTEXT = 5, 26, 7, 6
"""The last batch has 7 samples: fewer than there are micro-batches on some meshes."""
LAYERS = 6
NUM_BLOCKS = 2 * LAYERS + 5  # embedding, positions, dropout; attention and perceptron of each layer; norm and head
JOB = (
    "model.kind=transformer",
    f"model.layers={LAYERS}",
    "model.width=48",
    "model.heads=24",
    "model.dropout=0.1",
    "data.source=text",
    f"data.context={CONTEXT}",
    "data.test_fraction=0.0",
    "data.prefetch=0",
    "optimizer.name=adamw",
    "optimizer.lr=0.01",
    f"training.batch_size={SAMPLES}",
    "training.dtype=float64",
    "training.clip_norm=0.5",
    "training.dropout_masks=by_sample",  # on GPUs the default masks depend on the mesh
)


@dataclass(frozen=True)
class Cell:
    """A mesh, what its replicas keep, and the schedule of a pipeline; "" without one."""

    data: int
    pipeline: int
    tensor: int
    domain: int
    schedule: str
    state: str

    @property
    def overrides(self) -> list[str]:
        """What a job says for it."""
        said = [f"parallel.{axis}={getattr(self, axis)}" for axis in AXES]
        if self.schedule:
            chunks = blocks(NUM_BLOCKS, self.pipeline * (2 if self.schedule in TWO_CHUNKS else 1))
            cut = [its.start for its in chunks[1:]]
            said += [f"parallel.schedule={self.schedule}", f"parallel.cut={cut}", "parallel.micro_batches=8"]
        return [*said, *STATES[self.state]]


def cells(num_ranks: int) -> Iterator[Cell]:
    """All of so many ranks."""
    degrees = [degree for degree in range(1, num_ranks + 1) if num_ranks % degree == 0]
    domains = degrees if num_ranks < CONTEXT else [1]  # each rank has some positions
    for domain, pipeline, tensor in product(domains, degrees, degrees):
        if num_ranks % (domain * pipeline * tensor) == 0:
            schedules = (SCHEDULES if domain == 1 else ("gpipe",)) if pipeline > 1 else ("",)
            for schedule, state in product(schedules, STATES):
                yield Cell(num_ranks // (domain * pipeline * tensor), pipeline, tensor, domain, schedule, state)


def read_cells(path: Path) -> dict[Cell, dict[str, Any]]:
    """What has come of cells before: nothing where there is no such file."""
    found = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    return {Cell(**{its.name: line.pop(its.name) for its in fields(Cell)}): line for line in found}


@dataclass(frozen=True)
class Trained:
    """What some steps have come to: of the whole model, or of what a rank has of it."""

    losses: Sequence[float]
    norms: Sequence[float]
    weights: Mapping[str, np.ndarray]
    parts: Mapping[str, Any]

    def difference(self, serial: Trained) -> float:
        """The largest from what one process has come to, relative to the largest number of the same array."""
        pairs = [(self.losses, serial.losses), (self.norms, serial.norms)]
        for name, array in self.weights.items():
            whole = serial.weights[name]
            pairs.append((array, read_part(whole.__getitem__, self.parts[name]) if name in self.parts else whole))
        return max(float(np.abs(np.subtract(found, its)).max() / np.abs(its).max()) for found, its in pairs)


def train(world: World, text: Path, overrides: Sequence[str]) -> Trained:
    """A few steps of the small GPT. All ranks of the world; raises InputError, on all of them, for what is refused."""
    order = f"parallel.order=[{','.join(Parallel().full_order)}]"  # naming it allows split layers between nodes
    job = load_job(None, [*JOB, order, f"data.path={text}", *overrides])
    trainer = build_trainer(job, run_of(job, world))
    synchronizer, losses, norms = trainer.synchronizer, [], []
    step = JobStep(trainer.engine, synchronizer, trainer.timer)
    with closing(trainer.train_loader.epoch(0)) as batches:
        for batch in islice(batches, STEPS):
            agreed = step.run(batch, job.optimizer.lr, Votes())
            losses.append(agreed.sums.means()["loss"])
            norms.append(synchronizer.gradient_norm)
    with synchronizer.state.consensus():
        synchronizer.state.weights_sha256()  # raises where ranks hold other bits of the same weights
        named = dict(trainer.engine.model.named_parameters())
        weights = {name: on_host(getattr(its, "value", its)).copy() for name, its in named.items()}
    parts = synchronizer.plan.parts
    synchronizer.plan.close()
    return Trained(losses, norms, weights, parts)


def write_text(path: Path) -> None:
    """Enough for the steps."""
    length = CONTEXT * ((STEPS - 1) * SAMPLES + LAST) + 1
    path.write_bytes(np.random.default_rng(0).choice(np.frombuffer(b"abcdefgh ", np.uint8), length).tobytes())


def compare(world: World, text: Path, serial: Trained, cell: Cell) -> float:
    """The largest difference on any rank. All ranks."""
    mine = train(world, text, cell.overrides).difference(serial)
    return float(world.group.all_reduce(np.array([mine]), Op.MAX)[0])


def main() -> None:
    """Train every cell that `--out` has not got, and write what came of it there, a line each."""
    made = argparse.ArgumentParser(description=__doc__)
    made.add_argument("--out", type=Path, required=True)
    asked = made.parse_args()
    known = read_cells(asked.out)
    world = join()
    with tempfile.TemporaryDirectory() as folder:
        text = Path(folder) / "text"
        write_text(text)
        serial = train(replace(world, group=world.group.alone()), text, ())
        for cell in (its for its in cells(world.group.size) if its not in known):
            try:
                found: dict[str, Any] = {"difference": compare(world, text, serial, cell)}
            except InputError as error:
                found = {"refusal": str(error)}
            if world.group.rank == 0:
                with asked.out.open("a") as out:
                    out.write(json.dumps({**asdict(cell), **found}) + "\n")


if __name__ == "__main__":
    main()
