"""2,000 steps of a small GPT on the characters of Tiny Shakespeare, as in nanoGPT's run for a CPU."""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import hpctrain
from benchmarks.reproduce.nanogpt_model import CONTEXT, CharacterGPT

STEPS = 2_000
WARM_UP_STEPS = 100
BATCH_SIZE = 12
ESTIMATE_EVERY = 250
ESTIMATE_BATCHES = 20


def draw_windows(training: torch.Tensor, validation: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The windows of all steps, and those of the last estimate of the validation loss.

    nanoGPT draws the batches of steps and of estimates from one generator. The same draws in the same order give its
    batches, so those of its other estimates are drawn too.
    """

    def draw(windows: torch.Tensor, batches: int) -> torch.Tensor:
        return torch.cat([windows[torch.randint(len(windows), (BATCH_SIZE,))] for _ in range(batches)])

    of_steps = []
    for step in range(STEPS + 1):
        of_steps.append(draw(training, 1))
        if step % ESTIMATE_EVERY == 0:
            draw(training, ESTIMATE_BATCHES)
            of_estimate = draw(validation, ESTIMATE_BATCHES)
    return torch.cat(of_steps[:STEPS]), of_estimate


def rate_factor(step: int) -> float:
    """A linear warm-up, and then a cosine down to a tenth."""
    if step < WARM_UP_STEPS:
        return (step + 1) / (WARM_UP_STEPS + 1)
    progress = (step - WARM_UP_STEPS) / (STEPS - WARM_UP_STEPS)
    return 0.55 + 0.45 * math.cos(math.pi * progress)


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """Only matrices decay."""
    matrices = [weight for weight in model.parameters() if weight.dim() > 1]
    gains = [weight for weight in model.parameters() if weight.dim() == 1]
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": gains, "weight_decay": 0.0}]
    return torch.optim.AdamW(groups, lr=1e-3, betas=(0.9, 0.99))


def window_losses(model: nn.Module, windows: torch.Tensor) -> torch.Tensor:
    """The mean loss of each window of `CONTEXT + 1` characters."""
    return cross_entropy(model(windows[:, :-1]).transpose(1, 2), windows[:, 1:], reduction="none").mean(1)


@torch.no_grad()
def evaluate(run: hpctrain.Run, model: nn.Module, windows: torch.Tensor) -> torch.Tensor:
    """The losses of all windows, on every rank."""
    loader = run.loader(TensorDataset(windows), batch_size=120, shuffle=False)
    return torch.cat([run.gather(window_losses(model, batch)) for (batch,) in loader])


def main() -> None:
    """Train, and log the validation loss."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("shakespeare", type=Path)
    asked = parser.parse_args()

    characters, text = torch.tensor(list(asked.shakespeare.read_bytes())).unique(return_inverse=True)
    split = int(0.9 * len(text))
    training = text[:split].unfold(0, CONTEXT + 1, 1)
    validation = text[split:].unfold(0, CONTEXT + 1, 1)

    settings = ["run.kernels=auto", "run.log_every=100", "run.curves=false", "run.device=cpu"]
    with hpctrain.Run("nanogpt", *settings, dir=asked.run_dir) as run:
        torch.manual_seed(1337)
        model = CharacterGPT(len(characters))
        step_windows, estimate_windows = draw_windows(training, validation)
        model, optimizer = hpctrain.distribute(model, adamw(model), clip_norm=1.0)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate_factor)
        loader = run.loader(TensorDataset(step_windows), BATCH_SIZE, shuffle=False)
        run.track(model=model, optimizer=optimizer, scheduler=scheduler)

        for _ in run.epochs(1):
            for (windows,) in loader:
                optimizer.zero_grad()
                loss = run.mean(window_losses(model, windows))
                loss.backward()
                optimizer.step()
                scheduler.step()
                run.step(loss=loss)

        losses = evaluate(run, model, estimate_windows)
        run.log(
            estimated_loss=losses.mean(),
            standard_error=losses.std() / math.sqrt(len(losses)),
            validation_loss=evaluate(run, model, validation[::CONTEXT]).mean(),
        )


if __name__ == "__main__":
    main()
