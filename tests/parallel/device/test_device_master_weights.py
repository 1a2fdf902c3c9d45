"""Steps of float32 master weights: their memory, and the same bits however many rounds they take."""

from __future__ import annotations

import gc
from typing import Any

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import Group
from hpctrain.parallel.adapters import torch_step_rounds
from hpctrain.parallel.adapters.torch_trainable import TorchTrainable


def distributed(group: Group, device: torch.device, depth: int, kind: Any, **settings: Any) -> tuple[Any, Any]:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(96, 96, bias=False) for _ in range(depth))).to(device)
    groups = [{"params": model[::2].parameters(), "lr": 0.02}, {"params": model[1::2].parameters()}]
    settings = {"precision": "bf16_mixed", "bucket_bytes": 2**13, "clip_norm": 1e-3, **settings}
    return hpctrain.distribute(model, kind(groups, lr=0.01), group=group, **settings)


def backward(group: Group, device: torch.device, model: nn.Module) -> None:
    model.zero_grad()
    model(torch.full((1, 96), 1.0 + group.rank, device=device)).sum().backward()


@pytest.mark.on_gpu
@pytest.mark.parametrize("reads", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("shard", ["none", "optimizer", "gradients", "parameters"])
def test_a_step_takes_the_documented_bytes(group: Group, device: torch.device, shard: str, reads: bool) -> None:
    gc.collect()
    before = torch.cuda.memory_allocated()

    def fused(groups: Any, lr: float) -> Any:
        return torch.optim.AdamW(groups, lr, fused=True)

    model, optimizer = distributed(group, device, 12, fused, shard=shard, read_gradients=reads)
    n = group.size
    documented = {"none": 16, "optimizer": 4 + 12 / n, "gradients": 2 + 16 / n, "parameters": 16 / n}[shard]
    for _ in range(2):
        backward(group, device, model)
        torch.cuda.reset_peak_memory_stats()
        optimizer.step()
        assert (torch.cuda.max_memory_allocated() - before) / (12 * 96**2) < documented + 1
    hpctrain.close(model)


@pytest.mark.parametrize("reads", [True, False])
@pytest.mark.parametrize("kind", [torch.optim.NAdam, torch.optim.SGD])
def test_rounds_equal_one_update(
    group: Group, device: torch.device, kind: Any, reads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train() -> list[torch.Tensor]:
        model, optimizer = distributed(group, device, 3, kind, read_gradients=reads)
        calls = []
        optimizer.register_step_post_hook(lambda *_: calls.append(1))
        for _ in range(2):
            backward(group, device, model)
            optimizer.step()
        assert len(calls) == 2
        norm = nn.utils.get_total_norm([weights.grad for weights in model.parameters()])
        assert float(norm) == pytest.approx(1e-3, rel=0.01)
        hpctrain.close(model)
        return [*model.parameters()]

    in_rounds = train()
    monkeypatch.setattr(TorchTrainable, "_make_rounds", lambda *_: None)
    assert all(map(torch.equal, in_rounds, train()))


@pytest.mark.on_gpu
def test_rounds_use_the_memory_that_is_free_below_the_peak(
    group: Group, device: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, optimizer = distributed(group, device, 12, torch.optim.Adam, read_gradients=False)
    num_rounds, cut = list[int](), torch_step_rounds.cut_rounds
    monkeypatch.setattr(torch_step_rounds, "cut_rounds", lambda *its: num_rounds.append(len(cut(*its))) or cut(*its))
    for activation_bytes in (0, 0, 0, 2**22):
        backward(group, device, model)
        torch.cuda.reset_peak_memory_stats()
        torch.empty(activation_bytes, dtype=torch.uint8, device=device)
        peak = torch.cuda.max_memory_allocated()
        optimizer.step()
    assert num_rounds == [12, 12, 12, 1]
    assert torch.cuda.max_memory_allocated() == peak
    hpctrain.close(model)


def test_a_round_that_raises_gives_the_parameters_back(group: Group, device: torch.device) -> None:
    model, optimizer = distributed(group, device, 3, torch.optim.Adam)
    backward(group, device, model)
    betas = optimizer.param_groups[1].pop("betas")
    with pytest.raises(KeyError, match="betas"):
        optimizer.step()
    assert optimizer.param_groups[1]["params"][0] is model[1].weight
    optimizer.param_groups[1]["betas"] = betas
    backward(group, device, model)
    before = model[1].weight.clone()
    optimizer.step()
    assert not torch.equal(model[1].weight, before)
    hpctrain.close(model)
