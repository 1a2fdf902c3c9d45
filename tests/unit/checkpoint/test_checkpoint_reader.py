"""A checkpoint is read into the memory that will hold it, if that fits."""

import numpy as np
import pytest
from alone import read, write

from hpctrain.parallel.state import read_elements

ARRAY = np.arange(24, dtype=np.float32).reshape(2, 3, 4)


@pytest.fixture
def checkpoint(tmp_path):
    return read(write(tmp_path, 1, {"model": {"weight": ARRAY}}, {}))


@pytest.mark.parametrize(
    ("elements", "order", "dtype", "is_filled"),
    [
        (slice(0, 24), (), "float32", True),
        (slice(12, 20), (), "float32", True),
        (slice(0, 24), (), "float64", False),
        (slice(3, 22), (), "float32", False),
        (slice(0, 24), (0, 2, 1), "float32", False),
    ],
)
def test_memory_that_is_offered(checkpoint, elements, order, dtype, is_filled):
    out = np.zeros(elements.stop - elements.start, dtype)
    values = read_elements(checkpoint, "model/weight", [elements], order, out)
    np.testing.assert_array_equal(values, ARRAY.transpose(order or (0, 1, 2)).reshape(-1)[elements], strict=True)
    assert (values is out) == is_filled
