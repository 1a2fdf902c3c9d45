"""The narrow Llama, and a training step of it for each contender."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from transformers import LlamaConfig, LlamaForCausalLM

import hpctrain

NARROWER = 128
VOCABULARY = 128_256 // NARROWER
BUCKET_WEIGHTS = 25 * 2**20 // 2 // NARROWER**2  # as many buckets as the real model has with DDP's default, in 16 bits
MICRO_BATCHES = 4
TEXTS = torch.randint(VOCABULARY, (MICRO_BATCHES, 8), generator=torch.Generator().manual_seed(0))
SETTINGS: dict[str, dict[str, Any]] = {
    "replicas": {},
    "shards": {"shard": "parameters"},
    "shards_bf16": {"shard": "parameters", "precision": "bf16_mixed"},
    "tensor": {"tensor": 2, "example_inputs": (TEXTS[:2],)},
    "pipeline": {"pipeline": 2, "micro_batches": MICRO_BATCHES, "example_inputs": (TEXTS[:2],)},
}
Step = Callable[[], None]


def narrow_llama(layers: int) -> Any:
    """The same on all ranks."""
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=4096 // NARROWER,
        intermediate_size=14336 // NARROWER,
        num_hidden_layers=layers,
        num_attention_heads=8,
        num_key_value_heads=2,
        use_cache=False,
    )
    return LlamaForCausalLM(config)


def with_hpctrain(model: Any, mesh: str) -> Step:
    """The caller closes the model."""
    optimizer = _adamw(model)
    bucket_bytes = BUCKET_WEIGHTS * (2 if mesh == "shards_bf16" else 4)
    hpctrain.distribute(model, optimizer, bucket_bytes=bucket_bytes, **SETTINGS[mesh])
    if mesh == "pipeline":
        return partial(_step, optimizer, partial(hpctrain.forward_backward, model, _losses, TEXTS, TEXTS))
    return partial(_step, optimizer, partial(_one_pass, model))


def with_torch(model: Any, mesh: str, devices: Any) -> Step:
    """`devices`: a `DeviceMesh` whose collectives return at once."""
    if mesh == "pipeline":
        return _in_stages(model)
    if mesh == "replicas":
        megabytes = 4 * BUCKET_WEIGHTS / 2**20
        model = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=megabytes, gradient_as_bucket_view=True)
    elif mesh == "tensor":
        plan: dict[str, Any] = {"lm_head": ColwiseParallel(output_layouts=Replicate())}
        for pattern, style in model.config.base_model_tp_plan.items():
            plan[f"model.{pattern}"] = RowwiseParallel() if style == "rowwise" else ColwiseParallel()
        parallelize_module(model, devices, plan)
    else:
        dtypes = (torch.bfloat16, torch.float32) if mesh == "shards_bf16" else ()
        for unit in (*model.model.layers, model):
            fully_shard(unit, mesh=devices, mp_policy=MixedPrecisionPolicy(*dtypes))
    return partial(_step, _adamw(model), partial(_one_pass, model))


class _LlamaStage(torch.nn.Module):
    def __init__(self, model: Any, is_last: bool) -> None:
        super().__init__()
        self.decoder = model.model
        middle = len(self.decoder.layers) // 2
        if is_last:
            self.decoder.embed_tokens = torch.nn.Identity()
            del self.decoder.layers[:middle]
        else:
            self.decoder.norm = model.lm_head = torch.nn.Identity()
            del self.decoder.layers[middle:]
        self.head = model.lm_head

    def forward(self, x: torch.Tensor) -> Any:
        return self.head(self.decoder(inputs_embeds=self.decoder.embed_tokens(x))[0])


def _in_stages(model: Any) -> Step:
    rank = dist.get_rank()
    part = _LlamaStage(model, is_last=rank == 1)
    stage = PipelineStage(part, rank, 2, torch.device("cpu"))
    schedule = Schedule1F1B(
        stage, MICRO_BATCHES, lambda logits, tokens: _losses(logits, tokens).sum(), scale_grads=False
    )
    step = partial(schedule.step, return_outputs=False)
    passes = partial(step, target=TEXTS) if rank else partial(step, TEXTS)
    return partial(_step, _adamw(part), passes)


def _adamw(model: torch.nn.Module) -> torch.optim.Optimizer:
    """A fused step cannot mix DTensors with other weights."""
    groups = ([p for p in model.parameters() if isinstance(p, DTensor) == is_split] for is_split in (False, True))
    return torch.optim.AdamW([{"params": weights} for weights in groups if weights], 1e-4, fused=True)


def _losses(outputs: Any, tokens: torch.Tensor) -> torch.Tensor:
    logits = getattr(outputs, "logits", outputs).float()
    losses = torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens.flatten(), reduction="none")
    return losses.view(tokens.shape).mean(1)


def _one_pass(model: Any) -> None:
    _losses(model(TEXTS[:1]), TEXTS[:1]).sum().backward()


def _step(optimizer: torch.optim.Optimizer, passes: Callable[[], object]) -> None:
    optimizer.zero_grad()
    passes()
    optimizer.step()
