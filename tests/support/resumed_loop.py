"""A model with all that a state dict may hold, and the meshes on which tests save and load it."""

from __future__ import annotations

import io
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

import hpctrain
from hpctrain import Group

INPUTS = torch.randn(6, 12, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64)  # for each step

ORDER = ["tensor", "domain", "experts", "data", "pipeline"]  # allows a tensor axis over several nodes
MESHES: dict[str, dict[str, Any]] = {  # each step is that of one process
    "node_shared": {},
    "replicated": {"gradient_sync": "replicated"},
    "central": {"strategy": "central"},
    "servers": {"strategy": "parameter_server"},
    "shard_optimizer": {"shard": "optimizer"},
    "shard_parameters": {"shard": "parameters", "read_gradients": False},
    "tensor": {"tensor": 2},
    "tensor_sharded": {"tensor": 2, "shard": "parameters"},
    "pipeline": {"pipeline": 2},
    "pipeline_sharded": {"pipeline": 2, "shard": "parameters"},
    "interleaved": {"pipeline": 2, "schedule": "interleaved_1f1b"},
    "pipeline_tensor": {"pipeline": 2, "tensor": 2},
}
OWN_WEIGHTS: dict[str, dict[str, Any]] = {
    "asynchronous_servers": {"strategy": "parameter_server", "consistency": "asynchronous"},
    "hogwild": {"strategy": "hogwild"},
    "overlapped_gossip": {"strategy": "gossip", "topology": "ring", "overlap": True},
    "compressed_gossip": {"strategy": "gossip", "topology": "ring", "compression": "sign"},
    "push_sum": {"strategy": "gossip", "topology": "ring", "gossip": "push_sum"},
    "overlapped_diloco": {"strategy": "diloco", "sync_every": 2, "overlap": True},
}


class Scale(nn.Module):
    """With a buffer, a frozen parameter, and extra state."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("shift", torch.rand(6))
        self.register_buffer("cache", torch.ones(6), persistent=False)
        self.frozen = nn.Parameter(torch.rand(6), requires_grad=False)
        self.factor = nn.Parameter(torch.rand(6) + 1)
        self.gain = float(torch.rand(())) + 1

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.gain * x * self.factor + self.frozen * self.shift

    def get_extra_state(self) -> dict[str, float]:
        return {"gain": self.gain}

    def set_extra_state(self, state: dict[str, float]) -> None:
        self.gain = state["gain"]


def make(
    width: int = 12, dtype: torch.dtype = torch.float64, lr: float = 1e-2, seed: int = 0
) -> tuple[nn.Sequential, torch.optim.Optimizer]:
    """The first and the last layer share their weights. The optimizer has two groups, with names."""
    torch.manual_seed(seed)
    wide = nn.Linear(6, width), nn.Tanh(), nn.Linear(width, width)
    last = nn.Sequential(nn.Tanh(), nn.Linear(width, 6), Scale())
    model = nn.Sequential(nn.Linear(6, 6), Scale(), *wide, last, nn.Linear(6, 6)).to(dtype)
    model[6].weight = model[0].weight
    named = [*model.named_parameters()]
    groups = [
        {"params": [(name, p) for name, p in named if p.dim() == 1], "weight_decay": 0.0},
        {"params": [(name, p) for name, p in named if p.dim() > 1]},
    ]
    return model, torch.optim.AdamW(groups, lr=lr)


def distribute(model: nn.Module, optimizer: Any, group: Group, mesh: str, **more: Any) -> tuple[Any, Any]:
    """With as many replicas as the ranks allow; 3 ranks are all on the first axis."""
    settings = {**MESHES[mesh], **more}
    if mesh == "pipeline_tensor" and group.size < 4:
        del settings["tensor"]
    if group.size == 3 and "tensor" in settings:
        settings["tensor"] = 3
    if group.size == 3 and "pipeline" in settings:
        settings = {key: value for key, value in settings.items() if key != "schedule"} | {"pipeline": 3}
    if "tensor" in settings:
        settings["placements"] = {"2": hpctrain.column(), "4": hpctrain.row()}
        settings["example_inputs"] = (INPUTS[0, :2].to(model[0].weight.dtype),)
        settings["order"] = ORDER
    return hpctrain.distribute(model, optimizer, group=group, **settings)


def loss_fn(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs - targets).square().sum()


def train(model: Any, optimizer: Any, steps: Iterable[int], *, is_distributed: bool = False) -> None:
    optimizers = optimizer if isinstance(optimizer, list) else [optimizer]
    for step in steps:
        inputs = INPUTS[step].to(torch.float64 if next(model.parameters()).dtype == torch.float64 else torch.bfloat16)
        for one in optimizers:
            one.zero_grad()
        if is_distributed:
            replica, replicas = hpctrain.replica(model)
            hpctrain.forward_backward(model, loss_fn, inputs[replica::replicas], inputs[replica::replicas].flip(1))
        else:
            (loss_fn(model(inputs), inputs.flip(1)) / len(inputs)).backward()
        for one in optimizers:
            one.step()


def through_file(state: Any) -> Any:
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def same(found: Any, expected: Any, tolerance: float = 0.0, path: str = "") -> None:
    """Assert that nested states have the same keys, dtypes and values."""
    if isinstance(expected, Mapping):
        assert {*found} == {*expected}, path
        for key, value in expected.items():
            same(found[key], value, tolerance, f"{path}/{key}")
    elif isinstance(expected, list):
        for one, other in zip(found, expected, strict=True):
            same(one, other, tolerance, path)
    elif isinstance(expected, torch.Tensor | np.ndarray):
        assert type(found) is type(expected), path
        torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance, msg=lambda text: f"{path}: {text}")
    else:
        assert found == expected, path
