"""Which rank has which part of a model, and that layers take what they get."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any

import numpy as np
import pytest

from hpctrain.errors import ModelError
from hpctrain.job.settings import Model
from hpctrain.layout.parts import Part, held_shape, whole_shape
from hpctrain.models.build import build_nn, check_shape, nn_blocks
from hpctrain.models.built_in.transformer import transformer
from hpctrain.models.built_in.unet import unet
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.layer_spec import LayerSpec, LayerSpecs
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.parallel.tensor.spec_rules import check, parts_of, split_layers

GPT = Model(kind="transformer", layers=2, width=24, heads=6)
SIZES: dict[str, Any] = {"input_shape": (5,), "num_outputs": 11, "seed": 3, "dtype": "float64"}


def layers_of(rank: int = 0, size: int = 3) -> list[LayerSpec]:
    return split_layers(transformer(LayerSpecs(), GPT, (5,), 11), size, rank)


def test_large_matrices_are_cut_and_together_whole() -> None:
    of_ranks = [nn_blocks(GPT, np, **SIZES, axis=TensorAxis(rank, 3)) for rank in range(3)]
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
    parts = dict(parts_of({"3": layers_of(rank=1)[3]}, ExpertAxis()))
    assert parts["3.qkv.bias"] == (Part(72, (range(8, 16), range(32, 40), range(56, 64))),)


def without(layers: Sequence[LayerSpec], block: int, name: str) -> list[LayerSpec]:
    """The same, and in the branch of a block one layer as it is in the whole model."""
    (branch,) = layers[block].arguments
    (serial,) = transformer(LayerSpecs(), GPT, (5,), 11)[block].arguments
    return [*layers[:block], LayerSpec("residual", ({**branch, name: serial[name]},)), *layers[block + 1 :]]


def test_a_model_that_lacks_a_sum_is_refused() -> None:
    layers = layers_of()
    check(layers)
    for name in ("qkv", "projection"):
        with pytest.raises(ModelError, match="needs"):
            check(without(layers, 3, name))
    for name in ("expansion", "projection"):
        with pytest.raises(ModelError, match="needs"):
            check(without(layers, 4, name))
    *others, head = layers
    inputs, outputs, gathers = head.arguments
    assert gathers
    with pytest.raises(ModelError, match="gather them"):
        check([*others, LayerSpec("split_linear", (inputs, outputs, False))])


def test_a_norm_needs_all_features() -> None:
    split = LayerSpec("split_linear", (Part.whole(4), Part.of(8, 2, 1), False))
    with pytest.raises(ModelError, match="layer_norm needs whole activations, but gets features 4-7 of 8"):
        check([split, LayerSpec("layer_norm", (8,))])


def test_images_are_whole_where_a_model_needs_all_channels() -> None:
    """At its end, and beside a branch."""
    settings = Model(kind="unet", channels=[4, 6], norm="image")
    layers = split_layers(unet(LayerSpecs(), settings, (2, 8, 8), 64), 3, 1)
    (beside,) = (spec for spec in layers if spec.layer == "beside")
    pair = ["split_conv", "split_norm", "relu", "split_conv", "image_norm", "relu"]
    assert [spec.layer for spec in layers] == [*pair, "beside", *pair, "conv", "flatten"]
    assert [spec.layer for spec in beside.arguments[0].values()] == ["max_pool", *pair, "upsample"]
    with pytest.raises(ModelError, match="image_norm needs whole activations, but gets features 2-2 of 4"):
        check([layers[0], LayerSpec("image_norm", (4, 8))])


def test_heads_are_not_cut() -> None:
    with pytest.raises(ModelError, match=r"model.heads=6 is not a multiple of parallel.tensor=4"):
        layers_of(size=4)
    grouped = GPT.model_copy(update={"kv_heads": 3})
    with pytest.raises(ModelError, match=r"one of them must divide the other, .*\. Use model.kv_heads=1"):
        split_layers(transformer(LayerSpecs(), grouped, (5,), 11), 2, 0)


def test_ranks_whose_heads_share_keys_and_values_hold_the_same() -> None:
    """And what each makes of them is not taken for whole, though all ranks have all."""
    for kv_heads, own in ((2, (range(4, 8), range(12, 16))), (1, (range(4), range(4, 8)))):
        settings = GPT.model_copy(update={"kv_heads": kv_heads})
        layers = split_layers(transformer(LayerSpecs(), settings, (5,), 11), 6, 4)
        parts = dict(parts_of({"3": layers[3]}, ExpertAxis()))
        assert parts["3.qkv.query.bias"] == (Part(24, (range(16, 20),)),)
        assert parts["3.qkv.key_value.bias"] == (Part(8 * kv_heads, own, holders=6 // kv_heads),)


def test_each_rank_needs_an_expert() -> None:
    model = GPT.model_copy(update={"experts": 3})
    check_shape(model, (5,), experts=3)
    with pytest.raises(ModelError, match=r"the model has 3 experts, .* use parallel\.experts=3 or less"):
        check_shape(model, (5,), experts=4)
