"""Checkpoints hold these checksums, so their values never change."""

import numpy as np
import pytest

from hpctrain.data.checksums import _hashes

OTHER_NAN = np.array(0xFFC00001, np.uint32).view(np.float32)


@pytest.mark.parametrize("dtype", ["f4", "f8", ">f8"])
@pytest.mark.parametrize(("zero", "nan"), [(0.0, np.nan), (-0.0, OTHER_NAN)])
def test_all_spellings_have_the_hashes_of_the_releases(dtype, zero, nan):
    samples = np.array([[zero, nan, 1.5], [3, 2**40 + 1, -7]], dtype)
    assert _hashes(samples).tolist() == [10382648321100480512, 746805582586970112]
    assert _hashes(samples[1:].astype(np.int64)).tolist() == [746805582586970112]
