"""One rank of `saving`, which starts it through mpirun: `rank.py FOLDER REPEATS LAYERS`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from mpi4py import MPI

import hpctrain
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save as save_checkpoint
from hpctrain.checkpoint.snapshot import Held
from hpctrain.layout.blocks import block
from hpctrain.layout.shards import Shard
from hpctrain.security.cipher import SecretKey

WIDTH = 1024
KINDS = "model/", "optimizer/first.", "optimizer/second."


def main() -> None:
    """Measure, and append the samples to a file in FOLDER on rank 0."""
    folder, repeats, layers = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    group, comm = hpctrain.init(), MPI.COMM_WORLD
    holders = {"together": tuple(range(group.size)), "alone": (0,)}
    states = {name: [*state(ranks, group.rank, layers)] for name, ranks in holders.items()}
    states["encrypted"] = states["together"]
    keys = {"encrypted": group.comm.gather_objects(SecretKey.new())[0]}
    samples = []
    for repeat, name in in_turns(states, repeats):

        def save(name: str = name) -> None:
            save_checkpoint(group.comm, Folder(folder / "checkpoints", keys.get(name)), 1, {}, states[name])

        seconds = slowest_rank_seconds(comm, save, calls=1, warm_up=int(repeat == 0))
        samples.append(Sample({"ranks": comm.size}, name, repeat, seconds))
    if group.rank == 0:
        append_samples(folder / "samples.jsonl", samples)


def state(holders: tuple[int, ...], rank: int, layers: int) -> Iterator[Held]:
    """What `rank` has of all layers, of which each of the holders has some rows."""
    if rank in holders:
        rows = block(WIDTH, len(holders), holders.index(rank))
        for kind in KINDS:
            for layer in range(layers):
                shard = Shard(f"{kind}{layer}", (WIDTH, WIDTH), (rows, slice(0, WIDTH)), (rank,))
                yield shard, np.full((rows.stop - rows.start, WIDTH), layer, np.float32)


if __name__ == "__main__":
    main()
