from __future__ import annotations

from collections import OrderedDict, UserDict, namedtuple
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any

import numpy as np
import pytest

from hpctrain.arrays.nest import arrays_in, map_arrays

Pair = namedtuple("Pair", "first second")
A, B = np.arange(3), np.ones((3, 2))


@pytest.mark.parametrize(
    "nest",
    [
        (A, B),
        [A, "text", [B]],
        Pair(A, {"b": B, "none": None}),
        OrderedDict(a=A, number=np.float32(2), b=B),
        UserDict(a=A, b=(B,)),
        MappingProxyType({"a": A, "b": B}),
    ],
    ids=lambda nest: type(nest).__name__,
)
def test_every_array_is_changed_and_nothing_else(nest: Any) -> None:
    before = repr(nest)
    changed = map_arrays(nest, np.negative)
    assert type(changed) is type(nest)
    assert [array.tolist() for array in arrays_in(changed)] == [(-A).tolist(), (-B).tolist()]
    assert repr(map_arrays(changed, np.negative)) == repr(nest) == before


class Fields(Mapping[str, np.ndarray]):
    """Takes no dict."""

    def __getitem__(self, name: str) -> np.ndarray:
        return A

    def __iter__(self) -> Iterator[str]:
        return iter("a")

    def __len__(self) -> int:
        return 1


def test_a_mapping_that_cannot_be_created_again_becomes_a_dict() -> None:
    assert map_arrays(Fields(), len) == {"a": 3}
