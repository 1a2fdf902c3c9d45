"""Ten steps of GPT-2 on one batch, as in llm.c's test, on the layout that the options give."""

from __future__ import annotations

import argparse
import os
import signal
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from transformers import AutoTokenizer, GPT2LMHeadModel
from transformers.modeling_outputs import CausalLMOutputWithCrossAttentions

import hpctrain

STEPS = 10
BATCH_SIZE = 4
CONTEXT = 64


def first_batch(gpt2: Path, shakespeare: Path) -> tuple[torch.Tensor, torch.Tensor]:
    """Inputs and targets. llm.c puts an end-of-text token before each paragraph, which keeps its empty line."""
    tokenizer = AutoTokenizer.from_pretrained(gpt2)
    size = BATCH_SIZE * CONTEXT
    tokens: list[int] = []
    for paragraph in shakespeare.read_text(encoding="utf-8").split("\n\n"):
        tokens += [tokenizer.eos_token_id, *tokenizer.encode(paragraph + "\n\n")]
        if len(tokens) > size:
            break
    return torch.tensor(tokens[:size]).view(-1, CONTEXT), torch.tensor(tokens[1 : size + 1]).view(-1, CONTEXT)


def sequence_losses(outputs: CausalLMOutputWithCrossAttentions, targets: torch.Tensor) -> torch.Tensor:
    """The mean loss of each sequence."""
    losses = cross_entropy(outputs.logits.flatten(0, 1), targets.flatten(), reduction="none")
    return losses.view_as(targets).mean(1)


def main() -> None:
    """Train, and log the loss of each step."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("gpt2", type=Path)
    parser.add_argument("shakespeare", type=Path)
    parser.add_argument("--shard", default="none")
    parser.add_argument("--device-path", default="auto")
    parser.add_argument("--tensor", type=int, default=1)
    parser.add_argument("--pipeline", type=int, default=1)
    parser.add_argument("--save-every", type=int, default=0, help="steps")
    parser.add_argument("--kill-in-step", type=int, help="the last rank of the first start gets SIGKILL")
    asked = parser.parse_args()

    # Progress lines show means over several steps, which a reader would take for the losses that are compared.
    settings = ["run.progress=none", "run.kernels=auto", "run.log_every=1", "run.curves=false", "run.device=cpu"]
    settings.append(f"checkpoint.every_steps={asked.save_every}")
    hpctrain.init(device_path=asked.device_path)
    with hpctrain.Run("llm_c", *settings, dir=asked.run_dir) as run:
        inputs, targets = first_batch(asked.gpt2, asked.shakespeare)
        no_dropout = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}
        model = GPT2LMHeadModel.from_pretrained(asked.gpt2, dtype=torch.float32, use_cache=False, **no_dropout).train()
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, weight_decay=0.01)
        model, optimizer = hpctrain.distribute(
            model,
            optimizer,
            shard=asked.shard,
            tensor=asked.tensor,
            pipeline=asked.pipeline,
            example_inputs=(inputs[:2],),
        )
        run.track(model=model, optimizer=optimizer)
        replica, replicas = hpctrain.replica(model)
        rows = slice(replica, None, replicas)
        first_step = run.num_steps + 1

        for step in run.steps(STEPS):
            optimizer.zero_grad()
            loss = hpctrain.forward_backward(model, sequence_losses, inputs[rows], targets[rows])
            if step + 1 == asked.kill_in_step and first_step == 1 and run.world.rank == run.world.size - 1:
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.step()
            run.step(loss=loss, first_step=first_step)


if __name__ == "__main__":
    main()
