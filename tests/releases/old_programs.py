"""Programs for 0.1.0 whose meaning 0.2.0 has changed. Each gets an empty folder, and returns a list of numbers.

    mpirun -n 2 python old_programs.py FILE    write their results, as in 161c021c/programs.json

A change of a program needs new results of that release: see scripts/make_release_fixtures.py.
"""

import json
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpctrain

QUIET = ("run.curves=false", "run.progress=lines")
INPUTS = torch.arange(16.0, dtype=torch.float64).sin().reshape(8, 2)
JOB = (*QUIET, "training.dtype=float64", "training.batch_size=8", "training.max_steps=3", "optimizer.lr=0.1")


def weights_of(model):
    state = hpctrain.state_dict(model)["model"]
    hpctrain.close(model)
    return torch.cat([tensor.flatten().double() for tensor in state.values()]).tolist()


def counts_samples(folder):
    import torchmetrics

    count = torchmetrics.SumMetric()
    with hpctrain.Run("count", *QUIET, dir=folder) as run:
        for samples in run.loader(torch.ones(8), batch_size=4, shuffle=False):
            count.update(samples.sum())
        return run.world.all_reduce(count.compute().reshape(1)).tolist()


def loop(folder, num_epochs, *settings, set_up=lambda model, optimizer, counts: None):
    torch.manual_seed(0)
    model, counts = nn.Linear(2, 1).double(), {"starts": 0}
    with hpctrain.Run("loop", *QUIET, *settings, dir=folder) as run:
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        hpctrain.distribute(model, optimizer, group=run.world)
        loader = run.loader(INPUTS, batch_size=4)
        run.track(model=model, optimizer=optimizer, counts=counts)
        set_up(model, optimizer, counts)
        for _ in run.epochs(num_epochs):
            for inputs in loader:
                optimizer.zero_grad()
                run.mean(model(inputs) ** 2).backward()
                optimizer.step()
                run.step()
    return [*weights_of(model), counts["starts"], run.num_steps]


def prune(model, optimizer, counts):
    model.weight.data[0, 1] = 0


def clear_momentum(model, optimizer, counts):
    for state in optimizer.state.values():
        state["momentum_buffer"].zero_()


def count_start(model, optimizer, counts):
    counts["starts"] += 1


def changes_on_resume(set_up, num_steps, folder):
    loop(folder, 1, f"training.max_steps={num_steps}")
    return loop(folder, 2, set_up=set_up)


def counts_starts(folder):
    loop(folder, 1, set_up=count_start)
    return loop(folder, 2, set_up=count_start)


def drops_its_limit(folder):
    loop(folder, 1, "training.max_steps=3")
    return loop(folder, 3)


def shares_a_draw(folder):
    torch.manual_seed(0)
    with hpctrain.Run("draw", *QUIET, dir=folder) as run:
        model = nn.Linear(1, 1)
        hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=run.world)
        run.track(model=model)
        draws = [torch.rand(1) for _ in run.loader(INPUTS, batch_size=4)]
        hpctrain.close(model)
        return run.world.all_reduce(torch.cat(draws)).tolist()


def draws_without_a_seed(folder):
    torch.seed()
    with hpctrain.Run("draw", *QUIET, dir=folder) as run:
        draw = torch.rand(1, dtype=torch.float64)
        return [float(run.world.all_reduce(draw.clone()) == 2 * draw)]


def with_backbone(input_shape=(2,), num_outputs=1):
    backbone = nn.Sequential(nn.Linear(input_shape[0], 4), nn.Dropout(0.5), nn.Tanh()).eval()
    return nn.Sequential(backbone, nn.Linear(4, num_outputs))


class Sums(hpctrain.Task):
    def model(self):
        return nn.Linear(2, 1)

    def datasets(self):
        return (TensorDataset(INPUTS, INPUTS.sum(1, keepdim=True)),) * 2

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().sum(1)


def takes_the_last_weights(folder):
    return weights_of(hpctrain.fit(Sums(), *JOB, "training.ema=0.9", f"run.dir={folder}").model)


def loss_of_job(train, folder, name, columns, *settings):
    """`train` gets the settings of a job. `columns`: the factors of the two inputs, by name."""
    rows = [
        [*columns, "target"],
        *([*(row * torch.tensor([*columns.values()])).tolist(), float(row[0])] for row in INPUTS),
    ]
    table = folder / f"{name}.csv"
    text = "".join(",".join(map(str, row)) + "\n" for row in rows)
    train(table, text, *JOB, "data.source=csv", f"data.path={table}", f"run.dir={folder / name}", *settings)
    return [json.loads((folder / name / "summary.json").read_text())["final"]["train_loss"]]


def trains_its_backbone(train, folder):
    return loss_of_job(train, folder, "run", {"a": 1, "b": 1}, "model.factory=old_programs:with_backbone")


def starts_from_weights(columns, train, folder):
    model = ("model.kind=mlp", "model.engine=numpy", "model.hidden=[3]")
    loss_of_job(train, folder, "first", {"a": 1, "b": 1}, *model)
    return loss_of_job(train, folder, "second", columns, *model, f"training.initial_weights={folder / 'first'}")


SCRIPTS = {
    "counts_samples": counts_samples,
    "prunes_between_epochs": partial(changes_on_resume, prune, 0),
    "prunes_in_an_epoch": partial(changes_on_resume, prune, 1),
    "clears_momentum": partial(changes_on_resume, clear_momentum, 0),
    "counts_starts": counts_starts,
    "drops_its_limit": drops_its_limit,
    "shares_a_draw": shares_a_draw,
    "draws_without_a_seed": draws_without_a_seed,
    "takes_the_last_weights": takes_the_last_weights,
}
JOBS = {
    "trains_its_backbone": trains_its_backbone,
    "scales_anew": partial(starts_from_weights, {"a": 10, "b": 1}),
    "matches_by_position": partial(starts_from_weights, {"b": 1, "a": 1}),
}


def main(file):
    from hpctrain.launch.environment import without_launcher

    def train(table, text, *settings):
        table.write_text(text)
        subprocess.run([sys.executable, "-m", "hpctrain.train", *settings], check=True, env=without_launcher())

    world = hpctrain.init()
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(world.comm.gather_objects(temporary)[0])
        results = {name: script(root / name) for name, script in SCRIPTS.items()}
        if world.rank == 0:
            for name, job in JOBS.items():
                (root / name).mkdir()
                results[name] = job(train, root / name)
            lines = ",\n".join(f' "{name}": {json.dumps(result)}' for name, result in results.items())
            Path(file).write_text(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    main(sys.argv[1])
