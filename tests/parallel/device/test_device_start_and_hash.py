"""Ranks share the reading of initial weights, and the final hash copies each weight to one host."""

from __future__ import annotations

import hashlib
from functools import partial
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import Group
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.torch_support.tracing.torch_deferred_init import allow_moves, defer

TENSOR = {"placements": {"0": hpctrain.column(), "1": hpctrain.row()}}


def layers(number: int, width: int = 64) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(number)))


def distribute(model: nn.Module, group: Group, **settings: Any) -> Any:
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, **settings)
    return synchronizer_of(model, "a test").state


def deferred(number: int, read: Any, device: torch.device) -> nn.Sequential:
    model = layers(number, 512)
    for index, layer in enumerate(model):
        defer(layer.weight, partial(read, index))
    allow_moves(model)
    return model.to(device)


@pytest.mark.parametrize("is_trained", [True, False])
def test_the_ranks_of_a_node_share_the_reading(group: Group, device: torch.device, is_trained: bool) -> None:
    reads = []

    def read(index: int) -> torch.Tensor:
        reads.append(index)
        return torch.full((512, 512), float(index))

    model = deferred(5, read, device)
    for layer in model:
        layer.weight.requires_grad_(is_trained)
        nn.init.constant_(layer.bias, 7 + group.rank)
    distribute(model, group, shard="parameters", bucket_bytes=2**20 + 2048)
    of_ranks = group.comm.gather_objects(reads)
    assert sorted(index for of_rank in of_ranks for index in of_rank) == [*range(5)]
    assert max(map(len, of_ranks)) == -(-5 // group.comm.gather_objects(group.local_size)[0])
    hpctrain.close(model)
    for index, layer in enumerate(model):
        assert (layer.weight == index).all()
        assert (layer.bias == 7).all()


def test_an_error_of_one_reader_is_raised_on_all_ranks(group: Group, device: torch.device) -> None:
    def read(index: int) -> torch.Tensor:
        if index == 0:
            raise ModelError("the file is cut off")
        return torch.zeros(512, 512)

    with pytest.raises(ModelError, match="cut off"):
        distribute(deferred(2, read, device), group, shard="parameters", bucket_bytes=2**20)


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("precision", "settings"),
    [("fp16_mixed", {}), ("bf16_mixed", {"shard": "parameters"}), ("full", {"shard": "optimizer"}), ("full", TENSOR)],
)
def test_the_hash_is_that_of_the_whole_weights(
    group: Group, device: torch.device, emulator: ModuleType, precision: str, settings: dict[str, Any]
) -> None:
    expected = hashlib.sha256()
    for name, weights in sorted(layers(2).state_dict().items()):
        used = {"full": weights, "fp16_mixed": weights.half(), "bf16_mixed": weights.bfloat16().view(torch.uint16)}
        array = (used[precision].float() if precision == "fp16_mixed" else used[precision]).numpy()
        expected.update(f"{name} {array.dtype} {array.shape}\n".encode() + array.tobytes())
    if settings is TENSOR:
        settings = {**settings, "tensor": group.size, "example_inputs": (torch.randn(2, 64).to(device),)}
    model = layers(2).to(device)
    state = distribute(model, group, precision=precision, **settings)
    with state.consensus(whole_layers=False), emulator.counted() as counts:
        assert state.weights_sha256() == expected.hexdigest()
    assert sum(group.comm.gather_objects(counts.bytes_to_host)) < 2.1 * used[precision].nbytes
    hpctrain.close(model)


@pytest.mark.on_gpu
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("change", [torch.neg, torch.fliplr, torch.flipud])
def test_the_hash_finds_replicas_that_differ(group: Group, device: torch.device, change: Any) -> None:
    model = layers(2).to(device)
    state = distribute(model, group)
    if group.rank == 1:
        corner = model[1].weight.data[-2:, -2:]
        corner.copy_(change(corner))
    with pytest.raises(CommunicationError, match=r"\[1\] differ from rank 0"):
        state.weights_sha256()
    hpctrain.close(model)
