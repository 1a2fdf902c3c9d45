"""Any box of a tensor is read from a file of the safetensors library; a header that is not valid is refused."""

from __future__ import annotations

import io
import json
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.checkpoint import tensor_file
from hpctrain.checkpoint.tensor_file import encode_tensors, find_tensors, read_box


@pytest.mark.parametrize("piece_bytes", [4, 50, 2**20])
@given(shape=st.lists(st.integers(1, 5), max_size=4).map(tuple), data=st.data())
def test_any_box_is_read_into_any_view(piece_bytes: int, shape: tuple[int, ...], data: st.DataObject) -> None:
    arrays = {"a": np.arange(3.0), "b": np.arange(np.prod(shape), dtype=np.float32).reshape(shape)}
    file = io.BytesIO(safetensors.numpy.save(arrays))
    box = tuple(slice(*sorted(data.draw(st.tuples(*[st.integers(0, length)] * 2)))) for length in shape)
    expected = arrays["b"][box]
    into = np.empty((*expected.shape, data.draw(st.integers(1, 2))), np.float32)[..., 0]
    listed = {key: {"dtype": array.dtype.name, "shape": [*array.shape]} for key, array in arrays.items()}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tensor_file, "PIECE_BYTES", piece_bytes)
        read_box(file, find_tensors(file, listed)["b"], shape, box, into)
    np.testing.assert_array_equal(into, expected)


def test_the_library_reads_what_is_written() -> None:
    arrays = {"a": np.arange(3, dtype=np.int8), "b": np.arange(6.0).reshape(2, 3).T, "c": np.array(True)}
    found = safetensors.numpy.load(b"".join(encode_tensors(arrays)))
    assert {key: array.tolist() for key, array in found.items()} == {key: arrays[key].tolist() for key in arrays}


@pytest.mark.parametrize(
    "header",
    [[], {"a": 1}, {"a": {"dtype": "F32", "shape": [2]}}]
    + [{"a": {"dtype": "F32", "shape": [2], "data_offsets": span}} for span in ([0, 4], [4, 12], [-8, 0], ["0", 8])],
)
def test_a_header_that_is_not_valid_is_refused(header: Any) -> None:
    text = json.dumps(header).encode()
    with pytest.raises(ValueError, match="is damaged"):
        find_tensors(
            io.BytesIO(len(text).to_bytes(8, "little") + text + bytes(8)), {"a": {"dtype": "float32", "shape": [2]}}
        )
