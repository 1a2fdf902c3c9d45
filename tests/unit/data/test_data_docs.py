"""The page about data lists every source. tests/unit/test_docs.py checks its job examples."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

from hpctrain.data.sources.kinds import KINDS
from hpctrain.job.settings import Data

PAGE = Path(__file__).parents[3] / "docs" / "data.md"


def test_the_table_of_formats_has_every_source() -> None:
    _, *rows = PAGE.read_text().partition("| `data.source` | reads |\n")[2].partition("\n\n")[0].splitlines()
    listed = {name for row in rows for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert listed == {*get_args(Data.model_fields["source"].annotation)}
    assert listed >= {*KINDS}
