"""States as JSON and arrays: every type comes back as it was, others are refused, and damage is reported."""

from __future__ import annotations

import json
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from hpctrain.errors import CheckpointError, ModelError
from hpctrain.run.saving.state_tree import decode, encode

SEEDED = settings(max_examples=60, derandomize=True, deadline=None)
NUMPY_TYPES = st.sampled_from(
    ["bool", "int8", "uint16", "int64", "uint64", "float16", "float32", "float64", "complex64", "complex128"]
)
TORCH_TYPES = st.sampled_from(
    [
        torch.bool,
        torch.uint8,
        torch.int64,
        torch.float16,
        torch.bfloat16,
        torch.float32,
        torch.float64,
        torch.complex128,
    ]
)
SHAPES = arrays.array_shapes(min_dims=0, max_dims=3, min_side=0, max_side=3)
KEYS = (
    st.none() | st.integers() | st.sampled_from(["", "a", "a/b", "0", "value", "tree.json"]) | st.tuples(st.booleans())
)
TENSORS = st.builds(lambda array, dtype: torch.from_numpy(array).to(dtype), arrays.arrays("int8", SHAPES), TORCH_TYPES)
LEAVES = st.one_of(
    KEYS,
    st.floats(),
    st.text(),
    st.binary(),
    st.builds(Path, st.sampled_from(["a/b", "/c"])),
    arrays.arrays(NUMPY_TYPES, SHAPES),
    arrays.arrays(NUMPY_TYPES, SHAPES).map(np.transpose),
    arrays.arrays(NUMPY_TYPES, ()).map(lambda array: array[()]),
    TENSORS,
    TENSORS.map(lambda tensor: tensor.permute(*reversed(range(tensor.dim())), *[()] * (not tensor.dim()))),
    TORCH_TYPES,
    st.just(torch.device("cpu")),
    st.sets(KEYS),
    st.frozensets(KEYS),
    st.builds(Counter, st.lists(KEYS)),
)


def containers(items):
    lists, dicts = st.lists(items, max_size=3), st.dictionaries(KEYS, items, max_size=3)
    with_default = st.builds(defaultdict, st.sampled_from([dict, list, int, float]), dicts)
    queues = st.builds(deque, lists, st.sampled_from([None, 3]))
    return st.one_of(lists, lists.map(tuple), queues, dicts, dicts.map(OrderedDict), with_default)


STATES = st.recursive(LEAVES, containers, max_leaves=8)


def described(value):
    """Equal only for values of the same types and bits."""
    if isinstance(value, np.ndarray | np.generic):
        return type(value), value.dtype, value.shape, value.tobytes()
    if isinstance(value, torch.Tensor):
        return value.dtype, value.shape, value.tolist()
    if isinstance(value, dict):
        return type(value), getattr(value, "default_factory", None), described([*value.items()])
    if isinstance(value, list | tuple | deque):
        return type(value), getattr(value, "maxlen", None), [*map(described, value)]
    return type(value), sorted(map(repr, value)) if isinstance(value, set | frozenset) else repr(value)


def stored(state):
    """As they come from a file."""
    return {name: np.array(array, order="C") for name, array in encode(state, "thing").items()}


@SEEDED
@given(STATES)
def test_a_state_comes_back_with_its_types_and_bits(state):
    assert described(decode(stored(state).__getitem__)) == described(state)


def test_big_endian_numbers_keep_their_values():
    assert decode(stored(np.array([1.5, 2], ">f4")).__getitem__).tolist() == [1.5, 2]


def test_the_versions_of_layers_come_back():
    state = torch.nn.BatchNorm1d(2).state_dict()
    assert decode(stored(state).__getitem__)._metadata == state._metadata


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (print, "a builtin_function_or_method"),
        (range(3), "a range"),
        (np.array(["text"]), "an array of <U4"),
        (np.array([None]), "an array of object"),
        (torch.eye(2).to_sparse(), "a tensor that is sparse"),
        (torch.empty(2, device="meta"), "a tensor that is sparse, quantized, or has no values yet"),
    ],
)
def test_other_values_are_refused_with_their_place(value, words):
    with pytest.raises(ModelError, match=rf"thing cannot be saved, because its state\['a'\]\[1\] is {words}"):
        encode({"a": [0, value]}, "thing")


def test_a_state_that_contains_itself_is_refused():
    state = []
    state.append(state)
    with pytest.raises(ModelError, match="contains itself"):
        encode(state, "thing")


@pytest.mark.parametrize(
    "tree",
    [
        {"eval": "1"},
        {"dtype": "load"},
        {"device": "moon"},
        {"tuple": [], "set": []},
        {"array": ["object", [1], "value"]},
        {"array": ["float64", [5], "value"]},
        {"array": ["float64", [1], "missing"]},
        {"tensor": ["float64", [5], "value", "cpu"]},
        {"tensor": ["float64", [5], "empty", "cpu"]},
        {"defaultdict": ["print", []]},
        {"deque": [[], 10**30]},
    ],
)
def test_damaged_content_is_reported(tree):
    content = {
        "value": np.ones(1),
        "empty": np.ones(0),
        "tree.json": np.frombuffer(json.dumps(tree).encode(), np.uint8),
    }
    with pytest.raises(CheckpointError, match="is damaged"):
        decode(content.__getitem__)


@SEEDED
@given(STATES, st.integers(0, 10**6), st.sampled_from(b'09-"]}[a,\xff'))
def test_a_changed_byte_gives_a_state_or_the_error_of_a_checkpoint(state, place, byte):
    content = stored(state)
    content["tree.json"][place % len(content["tree.json"])] = byte
    with suppress(CheckpointError):
        assert "tree.json" in encode(decode(content.__getitem__), "thing")
