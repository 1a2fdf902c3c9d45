"""Some blocks of a model have the names, the weights and the masks that they have in the whole."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import pytest
import torch

from hpctrain.assembly.divisible import Blocks
from hpctrain.job.settings import Model
from hpctrain.models.build import build_nn, build_torch, built_in_model
from hpctrain.nn.torch_dropout import KeyedDropout

MODELS = {
    "cnn": (Model(channels=[3, 4], hidden=[9, 7], dropout=0.3), (8, 8)),
    "mlp": (Model(kind="mlp", hidden=[9, 7], dropout=0.3), (3, 3)),
    "lstm": (Model(kind="lstm", hidden=[9, 7], width=4, dropout=0.3), (8,)),
    "transformer": (Model(kind="transformer", layers=2, width=8, heads=2, dropout=0.3), (8,)),
}


def blocks_and_whole(library: str, kind: str) -> tuple[Blocks, dict[str, np.ndarray]]:
    """And the weights of the whole model."""
    settings, shape = MODELS[kind]
    sizes = {"input_shape": shape, "num_outputs": 5, "seed": 3, "dtype": "float32"}
    if library == "torch":
        return built_in_model(settings, **sizes), weights(build_torch(settings, **sizes))
    return built_in_model(settings, np, **sizes), weights(build_nn(settings, np, **sizes))


def weights(model: object) -> dict[str, np.ndarray]:
    return {name: its.detach().numpy() if torch.is_tensor(its) else its.value for name, its in model.named_parameters()}


@pytest.mark.parametrize("kind", list(MODELS))
@pytest.mark.parametrize("library", ["torch", "nn"])
def test_one_block_at_a_time_makes_the_whole_model(library: str, kind: str) -> None:
    blocks, whole = blocks_and_whole(library, kind)
    found: dict[str, np.ndarray] = {}
    for index in range(len(blocks.names)):
        its = weights(blocks.build({7: range(index, index + 1)}).model)
        assert all(name.partition(".")[0] == blocks.names[index] for name in its)
        found |= its
    assert list(found) == list(whole)
    for name, array in whole.items():
        np.testing.assert_array_equal(found[name], array, err_msg=name)


@pytest.mark.parametrize("library", ["torch", "nn"])
def test_chunks_of_a_stage_are_parts_of_its_model(library: str) -> None:
    blocks, whole = blocks_and_whole(library, "transformer")
    stage = blocks.build({1: range(2, 4), 3: range(6, 9)})
    assert list(stage.chunks) == [1, 3]
    its = dict(stage.model.named_parameters())
    assert {name.partition(".")[0] for name in its} == {"3", "6", "7", "8"}
    parts = {name: parameter for chunk in stage.chunks.values() for name, parameter in chunk.named_parameters()}
    assert all(parts[name] is parameter for name, parameter in its.items())
    for name, array in weights(stage.model).items():
        np.testing.assert_array_equal(array, whole[name], err_msg=name)


@pytest.mark.parametrize("library", ["torch", "nn"])
def test_stages_with_the_embedding_and_the_head_both_have_the_weights_of_a_tied_one(library: str) -> None:
    settings = MODELS["transformer"][0].model_copy(update={"tied": True})
    sizes = {"input_shape": (8,), "num_outputs": 5, "seed": 3, "dtype": "float32"}
    blocks = built_in_model(settings, **sizes) if library == "torch" else built_in_model(settings, np, **sizes)
    first, middle, last = (blocks.build({number: range(3 * number, 3 * number + 3)}) for number in range(3))
    assert {name.partition(".")[0] for name in weights(middle.model)} == {"3", "4", "5"}
    assert {name.partition(".")[0] for name in weights(last.model)} == {"0", "6", "7"}
    np.testing.assert_array_equal(weights(last.model)["0.weight"], weights(first.model)["0.weight"])
    both = blocks.build({0: range(3), 5: range(8, 9)})
    assert list(weights(both.model)) == ["0.weight", "1.weight"]


def test_masks_are_drawn_by_the_name_in_the_whole_model() -> None:
    blocks, _ = blocks_and_whole("torch", "mlp")
    (dropout,), x = blocks.build({1: range(6, 7)}).chunks[1], torch.ones(3, 7)
    same = KeyedDropout(0.3, seed=3, name="dropout1")
    for layer in (dropout, same):
        layer.key(2, torch.arange(3))
    assert torch.equal(dropout(x), same(x))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("library", ["torch", "numpy"])
def test_a_rank_needs_memory_for_its_own_blocks_alone(library: str) -> None:
    """A model of 64 GB, of which 4 MB are built, where a process may have 1 GB more than it has."""
    program = f"""
import resource, numpy, {library}
from hpctrain.job.settings import Model
from hpctrain.models.build import built_in_model, built_in_model
settings = Model(kind="mlp", hidden=[2**10, 2**10, 2**17, 2**17])
sizes = dict(input_shape=(8,), num_outputs=4, seed=0, dtype="float32")
blocks = built_in_model(settings, **sizes) if {library!r} == "torch" else built_in_model(settings, numpy, **sizes)
with open("/proc/self/statm") as file:
    now = int(file.read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (now + 2**30, now + 2**30))
assert list(blocks.build({{1: range(4, 7)}}).model.named_parameters())[0][0] == "4.weight"
try:
    blocks.build()
except (MemoryError, RuntimeError):
    print("the whole does not fit")
"""
    done = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True)
    assert done.stdout == "the whole does not fit\n"
