"""A user's two folds of 4 steps, whose run the fixtures of releases hold. A change spoils that run."""

import json
import signal
from copy import deepcopy
from pathlib import Path

import torch
from own_code import network, samples

import hpctrain


def folds(stop_at_step=0):
    with hpctrain.Run("folds", "run.curves=false", dir="folds") as run:
        torch.manual_seed(0)
        model = network((2,), 1).double()
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.05))
        run.track(model=model, optimizer=optimizer)
        first, scores = deepcopy(model.state_dict()), []
        for fold in range(2):
            model.load_state_dict(first)
            loader = run.loader(samples(), batch_size=6)
            for _ in run.epochs(1):
                for inputs, targets in loader:
                    optimizer.zero_grad()
                    run.mean((model(inputs) - targets - fold) ** 2).backward()
                    optimizer.step()
                    if run.num_steps + 1 == stop_at_step:
                        signal.raise_signal(signal.SIGUSR1)
                    run.step()
            scores.append(model[-1].bias.item())
        Path("scores.json").write_text(json.dumps(scores))
