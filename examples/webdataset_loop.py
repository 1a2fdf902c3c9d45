"""A classifier of images in tar files, read as a stream with WebDataset, in a loop with `hpctrain.Run`.

pip install webdataset
mpirun -n 2 python webdataset_loop.py             # the same batches on any number of ranks
mpirun -n 2 python webdataset_loop.py --divided   # for large data: each worker of each rank opens only its files

The first start writes shards/: noisy images, with a bright row that is their class.
"""

import random
import sys
from pathlib import Path

import numpy as np
import torch
import webdataset as wds
from torch import nn

import hpctrain

FILES = [f"shards/{number}.tar" for number in range(5)]


def write_shards() -> None:
    """Of unequal lengths, 250 images in all."""
    generator = np.random.default_rng(0)
    Path("shards.new").mkdir(exist_ok=True)
    for number, length in enumerate((70, 30, 50, 60, 40)):
        with wds.TarWriter(f"shards.new/{number}.tar") as shard:
            for index, label in enumerate(generator.integers(8, size=length).tolist()):
                image = generator.normal(size=(8, 8)).astype(np.float32)
                image[label] += 1
                shard.write({"__key__": f"{number}-{index}", "npy": image, "cls": label})
    Path("shards.new").rename("shards")


class Images(torch.utils.data.IterableDataset):
    """Shuffled by the epoch, so that a continued run finds its place again."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self):
        files = random.Random(self.epoch).sample(FILES, len(FILES))
        shards = wds.WebDataset(files, shardshuffle=False, nodesplitter=wds.split_by_node, empty_check=False)
        return iter(shards.shuffle(100, seed=self.epoch).decode().to_tuple("npy", "cls"))


if __name__ == "__main__":
    with hpctrain.Run("images", dir="runs/images") as run:
        if run.world.rank == 0 and not Path("shards").exists():
            write_shards()
        run.world.barrier()
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 8)).to(run.device)
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1))
        divided = "--divided" in sys.argv
        loader = run.loader(Images(), batch_size=16, divided=divided, num_workers=2 if divided else 1)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(3):
            for images, labels in loader:
                optimizer.zero_grad()
                scores = model(images.to(run.device))
                loss = run.mean(nn.functional.cross_entropy(scores, labels.to(run.device), reduction="none"))
                loss.backward()
                optimizer.step()
                run.step(loss=loss)
