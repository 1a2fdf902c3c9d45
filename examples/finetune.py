"""Fine-tune a pretrained language model of transformers on a text.

mpirun -n 4 python finetune.py notes.txt --pipeline 2
"""

from argparse import ArgumentParser
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

import hpctrain

parser = ArgumentParser(description=__doc__)
parser.add_argument("text", type=Path, help="a text file")
parser.add_argument("--model", default="openai-community/gpt2", help="the name of a causal language model, or a folder")
parser.add_argument("--save", default="tuned", help="the folder for the tuned model")
parser.add_argument("--length", type=int, default=128, help="number of tokens in a sample")
parser.add_argument("--batch", type=int, default=16, help="number of samples in a step, of all ranks together")
parser.add_argument("--epochs", type=int, default=1)
parser.add_argument("--learning-rate", type=float, default=5e-5)
for axis, what in (("pipeline", "stages"), ("tensor", "ranks for each layer"), ("domain", "ranks for each text")):
    parser.add_argument(f"--{axis}", type=int, default=1, help=f"number of {what}")
options = parser.parse_args()

world = hpctrain.init()
tokens = AutoTokenizer.from_pretrained(options.model)(options.text.read_text(), return_tensors="pt")["input_ids"][0]
tokens = tokens[: len(tokens) // options.length * options.length].view(-1, options.length)

config = AutoConfig.from_pretrained(options.model).to_dict()
no_dropout = {name: 0.0 for name in config if name.endswith(("pdrop", "dropout"))}
pretrained = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32, **no_dropout).train()
optimizer = torch.optim.AdamW(pretrained.parameters(), lr=options.learning_rate)
mesh = {axis: getattr(options, axis) for axis in ("pipeline", "tensor", "domain") if getattr(options, axis) > 1}
examples = {"example_inputs": (tokens[:2],)} if mesh else {}
model, optimizer = hpctrain.distribute(pretrained, optimizer, **mesh, **examples)
replica, replicas = hpctrain.replica(model)


def loss_fn(output, tokens):
    """The sum over texts, each with the mean of its tokens."""
    losses = cross_entropy(output.logits[:, :-1].transpose(1, 2), tokens[:, 1:], reduction="none")
    return losses.mean(1).sum()


for epoch in range(options.epochs):
    order = torch.randperm(len(tokens), generator=torch.Generator().manual_seed(epoch))
    for step, batch in enumerate(tokens[order].split(options.batch)):
        batch = batch[replica::replicas]
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, loss_fn, batch, batch)
        optimizer.step()
        if world.rank == 0:
            print(f"epoch {epoch + 1}, step {step + 1}: loss {loss:.5f}", flush=True)

weights = hpctrain.state_dict(model)["model"]
if world.rank == 0:
    pretrained.save_pretrained(options.save, state_dict=weights)
    AutoTokenizer.from_pretrained(options.model).save_pretrained(options.save)
