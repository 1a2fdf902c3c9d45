"""Data that a rank cannot hold are refused before they are read; not so if ranks divide them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data.held_memory import check_memory
from hpctrain.data.open import open_data
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import MemoryShortage
from hpctrain.job.settings import Data


def opened(free_bytes: float, **settings: Any) -> Any:
    return open_data(
        Data(**settings), dtype="float32", rank=0, size=1, gather=lambda value: [value], free_bytes=free_bytes
    )


@pytest.fixture
def table(tmp_path: Path) -> str:
    (tmp_path / "a.csv").write_text("id,x,label\n" + "".join(f"s{row},{row},{row % 2}\n" for row in range(100)))
    return str(tmp_path / "a.csv")


def test_a_one_hot_table_is_refused_by_its_column(table: str) -> None:
    assert opened(130_000, source="csv", path=table, categories=["id"]).train.sample_shape == (101,)
    with pytest.raises(MemoryShortage, match=r'data\.categories .* "id" has 100\. That gives 100 samples of 101'):
        opened(50_000, source="csv", path=table, categories=["id"])


def test_ranks_divide_a_table_unless_each_reads_all(table: str) -> None:
    sources, dtype = [open_source("csv", SourceOptions(table, features=("x",)))], np.dtype("float32")
    check_memory(Data(), sources, dtype, 4, 350)
    with pytest.raises(MemoryShortage, match=r"\(data\.path\) does not fit .* each of 2 ranks"):
        check_memory(Data(), sources, dtype, 2, 350)
    with pytest.raises(MemoryShortage, match=r"data\.partition=auto"):
        check_memory(Data(partition="batch"), sources, dtype, 4, 350)


def test_samples_that_are_read_when_needed_are_not_held() -> None:
    assert len(opened(2000, source="digits").train)
    with pytest.raises(MemoryShortage, match=r"with data\.partition=batch instead of hash"):
        opened(2000, source="digits", partition="hash")
    with pytest.raises(MemoryShortage, match=r"data\.grid=\[1000, 1000\]"):
        opened(2000, source="burgers", grid=[1000, 1000])
