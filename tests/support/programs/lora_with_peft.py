"""Tunes models of transformers with LoRA of peft, with `tensor=2` and alone: `lora_with_peft.py FOLDER MODEL ...`.

The differences are written to FOLDER/differences.json.
"""

from __future__ import annotations

import json
import sys
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel, LlamaConfig, LlamaForCausalLM

import hpctrain
from hpctrain import column, divided, row

OF_GPT2 = {
    "transformer.h.*.attn": divided("split_size"),
    "transformer.h.*.attn.c_attn": column(3),
    "transformer.h.*.attn.c_proj": row(),
    "transformer.h.*.mlp.c_fc": column(),
    "transformer.h.*.mlp.c_proj": row(),
}


def llama(width: int = 16, **options: Any) -> torch.nn.Module:
    torch.manual_seed(0)
    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_attention_heads": 4, "num_key_value_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=32, num_hidden_layers=2, **sizes, **options))


def gpt2() -> torch.nn.Module:
    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=32, n_embd=16, n_layer=2, n_head=2, n_positions=8, attn_pdrop=0.0))


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, tokens: torch.Tensor) -> None:
    torch.manual_seed(1)
    model.train()
    for _ in range(2):
        optimizer.zero_grad()
        hpctrain.cross_entropy(model(tokens).logits, tokens).backward()
        optimizer.step()
    model.eval()


def sgd(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.5)


def differences(base: torch.nn.Module, folder: Path, placements: Any = None, **lora: Any) -> dict[str, float]:
    """Of logits, from those of the model that one process has tuned."""
    base, tokens = base.double().eval(), torch.randint(32, (2, 6))
    model = get_peft_model(deepcopy(base), LoraConfig(r=2, task_type="CAUSAL_LM", **lora)).double()
    alone = deepcopy(model)
    train(alone, sgd(alone), tokens)
    options = {"tensor": 2, "placements": placements, "example_inputs": (tokens,)}
    train(*hpctrain.distribute(model, sgd(model), **options), tokens)

    @torch.no_grad()
    def difference(other: torch.nn.Module) -> float:
        return float((other(tokens).logits - alone(tokens).logits).abs().max())

    found = {"untrained": difference(base)}
    with hpctrain.consensus(model):
        if world.rank == 0:
            model.save_pretrained(folder / "adapter")
            found["adapter"] = difference(PeftModel.from_pretrained(base, folder / "adapter").eval())
            deepcopy(model).merge_and_unload().save_pretrained(folder / "merged")
            found["merged copy"] = difference(type(base).from_pretrained(folder / "merged", dtype=torch.float64))
    found["divided"] = difference(model)
    with hpctrain.consensus(model):
        merged = model.merge_and_unload()
        found["merged"] = difference(merged)
    hpctrain.close(model)
    return found | {"closed": difference(merged)}


world, root = hpctrain.init(), Path(sys.argv[1])
cases = {
    "wide": (partial(llama, 256), {}),
    "all": (llama, {"target_modules": "all-linear", "lora_dropout": 0.2, "modules_to_save": ["norm"]}),
    "tied": (partial(llama, tie_word_embeddings=True), {"modules_to_save": ["lm_head", "embed_tokens"]}),
    "gpt2": (gpt2, {"placements": OF_GPT2, "target_modules": "all-linear", "lora_dropout": 0.1}),
}
results = {name: differences(make(), root / name, **how) for name, (make, how) in cases.items() if name in sys.argv[2:]}
if world.rank == 0:
    (root / "differences.json").write_text(json.dumps(results))
