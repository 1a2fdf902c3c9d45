"""Which rank has which part of a model, and that layers take what they get."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import prod
from typing import Any

import numpy as np
import pytest

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.parallelize import split_model
from hpctrain.errors import ModelError
from hpctrain.job.settings import Model
from hpctrain.layout.parts import Part, held_shape, whole_shape
from hpctrain.models.build import build_nn, built_in_model, check_shape
from hpctrain.models.built_in.transformer import transformer
from hpctrain.models.built_in.unet import unet
from hpctrain.models.layers.activation import ReluSpec
from hpctrain.models.layers.branches import BesideSpec, ResidualSpec
from hpctrain.models.layers.embedding import EmbeddingSpec, TiedLinearSpec
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.norm import LayerNormSpec
from hpctrain.models.layers.spec import LayerSpec, Shape
from hpctrain.models.layers.split import SplitModel
from hpctrain.nn.tensor_axis import TensorAxis

GPT = Model(kind="transformer", layers=2, width=24, heads=6)
SIZES: dict[str, Any] = {"input_shape": (5,), "num_outputs": 11, "seed": 3, "dtype": "float64"}


def split(layers: Sequence[LayerSpec], shape: Shape, rank: int, size: int) -> Sequence[LayerSpec]:
    return SplitModel(layers, shape).split_layers(TensorAxis(rank, size)).layers


def layers_of(settings: Model = GPT, rank: int = 0, size: int = 3) -> Sequence[LayerSpec]:
    return split(transformer(settings, (5,), 11), (5,), rank, size)


def test_large_matrices_are_cut_and_together_whole() -> None:
    of_ranks = [
        split_model(built_in_model(GPT, np, **SIZES), ModelAxes(tensor=TensorAxis(rank, 3))) for rank in range(3)
    ]
    whole = {name: its.value for name, its in build_nn(GPT, np, **SIZES).named_parameters()}
    shared = {name for name in whole if any(kind in name for kind in ("qkv", "expansion", "projection.weight"))}
    shared |= {"0.weight", "8.weight", "8.bias"}  # vectors and logits of tokens
    assert {*of_ranks[0].parts} == shared
    held = [dict(its.build().model.named_parameters()) for its in of_ranks]
    for name, array in whole.items():
        if name not in shared:
            assert all(np.array_equal(its[name].value, array) for its in held), name
            continue
        assert whole_shape(of_ranks[0].parts[name]) == array.shape
        assert sum(prod(held_shape(its.parts[name])) for its in of_ranks) == array.size
        np.testing.assert_array_equal(np.sort([x for its in held for x in its[name].value.flat]), np.sort(array.flat))


def test_a_rank_has_query_key_and_value_of_its_heads() -> None:
    assert layers_of(rank=1)[3].parts()["qkv.bias"] == (Part(72, (range(8, 16), range(32, 40), range(56, 64))),)


def test_a_model_that_lacks_a_sum_is_refused() -> None:
    with pytest.raises(ModelError, match="linear returns features 0-1 of 4, but the next layer needs all: gather them"):
        split([ResidualSpec({"expansion": LinearSpec(4, 4)})], (4,), 0, 2)
    with pytest.raises(ModelError, match=r"relu returns .* gather them"):
        split([LinearSpec(4, 4), ReluSpec()], (4,), 0, 2)
    with pytest.raises(ModelError, match="residual needs whole activations"):
        split([LinearSpec(4, 4), ResidualSpec({"projection": LinearSpec(4, 4)})], (4,), 0, 2)
    assert split([LinearSpec(4, 4)], (4,), 0, 2) == [LinearSpec(4, 4, (Part.whole(4), Part.of(4, 2, 0)), gathers=True)]


def test_a_norm_needs_all_features() -> None:
    with pytest.raises(ModelError, match="layer_norm needs whole activations, but gets features 4-7 of 8"):
        split([LinearSpec(4, 8), LayerNormSpec(8)], (4,), 1, 2)


def test_images_are_whole_where_a_model_needs_all_channels() -> None:
    """At its end, and beside a branch."""
    layers = split(unet(Model(kind="unet", channels=[4, 6], norm="image"), (2, 8, 8), 64), (2, 8, 8), 1, 3)
    (beside,) = (layer for layer in layers if isinstance(layer, BesideSpec))

    def kinds(layers: Iterable[LayerSpec]) -> list[str]:
        return ["split_" * bool(layer.parts()) + layer.kind for layer in layers]

    pair = ["split_conv", "split_image_norm", "relu", "split_conv", "image_norm", "relu"]
    assert kinds(layers) == [*pair, "split_beside", *pair, "conv", "flatten"]
    assert kinds(beside.branch.values()) == ["max_pool", *pair, "upsample"]


def test_the_check_before_a_job_accepts_a_tied_head() -> None:
    tied = GPT.model_copy(update={"tied": True})
    check_shape(tied, (5,), tensor=3)
    first, *_, last = layers_of(tied)
    assert (first, last) == (EmbeddingSpec(11, 24, Part.of(11, 3, 0)), TiedLinearSpec(24, 11, Part.of(11, 3, 0)))


def test_heads_are_not_cut() -> None:
    with pytest.raises(ModelError, match=r"model.heads=6 is not a multiple of parallel.tensor=4"):
        layers_of(size=4)
    grouped = GPT.model_copy(update={"kv_heads": 3})
    with pytest.raises(ModelError, match=r"one of them must divide the other, .*\. Use model.kv_heads=1"):
        layers_of(grouped, size=2)


def test_ranks_whose_heads_share_keys_and_values_hold_the_same() -> None:
    """And what each makes of them is not taken for whole, though all ranks have all."""
    for kv_heads, own in ((2, (range(4, 8), range(12, 16))), (1, (range(4), range(4, 8)))):
        settings = GPT.model_copy(update={"kv_heads": kv_heads})
        parts = layers_of(settings, 4, 6)[3].parts()
        assert parts["qkv.query.bias"] == (Part(24, (range(16, 20),)),)
        assert parts["qkv.key_value.bias"] == (Part(8 * kv_heads, own, holders=6 // kv_heads),)


def test_each_rank_needs_an_expert() -> None:
    model = GPT.model_copy(update={"experts": 3})
    check_shape(model, (5,), experts=3)
    with pytest.raises(ModelError, match=r"the model has 3 experts, .* use parallel\.experts=3 or less"):
        check_shape(model, (5,), experts=4)
