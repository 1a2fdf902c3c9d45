"""`many_samples.py script|task SAMPLES STEPS`: steps on samples that are their numbers; a script prints its batches."""

import sys

import torch

import hpctrain

kind, samples, steps = sys.argv[1], range(int(sys.argv[2])), f"training.max_steps={sys.argv[3]}"


class Numbers(hpctrain.Task):
    def datasets(self):
        return samples, None

    def model(self):
        return torch.nn.Linear(1, 1)

    def inputs(self, batch):
        return batch[:, None] / len(samples)

    def loss(self, outputs, batch):
        return outputs[:, 0] ** 2


if kind == "task":
    hpctrain.fit(Numbers(), steps, "run.dir=task", "run.resume=auto", "run.curves=false")
else:
    with hpctrain.Run("script", steps, "run.curves=false", dir="script") as run:
        loader = run.loader(samples, 4)
        for _ in run.epochs(1):
            for batch in loader:
                print(batch.tolist())
                run.step()
