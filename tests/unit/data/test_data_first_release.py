"""The rules by which the first release read data; tests/system/checkpoint/test_releases.py continues its runs."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from hpctrain.data.first_release import as_first_release, check_class_order
from hpctrain.errors import DataError
from hpctrain.job.settings import Data


@pytest.mark.parametrize(
    ("text", "header", "target", "features"),
    [
        ("label,b,c\n1,2,3\n", True, "c", []),
        ("\ufeffa;target;c\r\n1;2;3\r\n", True, "c", []),
        ("0,1,2\n0.5,0.7,1\n0.1,0.2,0\n", False, "2", []),
        (",a,b\n0,2,3\n", True, "b", ["Unnamed: 0", "a"]),
        ("# a,label,b\n0,2,3\n", True, "b", []),
    ],
)
def test_columns_of_a_csv_file(text: str, header: bool, target: str, features: list[str], tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(text)
    found = as_first_release(Data(source="csv", path=str(tmp_path / "t.csv")))
    assert (found.header, found.target, found.features) == (header, target, features)
    assert as_first_release(found) == found


def test_labels_that_would_change_their_order_are_refused() -> None:
    for labels in (["01", "02", "10"], ["b", "a1"], [3, 20], []):
        check_class_order({"classes": np.array(labels)})
    with pytest.raises(DataError, match="labels such as 01, 10, 9 were numbers"):
        check_class_order({"classes": np.array(["01", "10", "9"])})
