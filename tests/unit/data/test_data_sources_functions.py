from __future__ import annotations

import ast
from pathlib import Path

import numpy as np
import pytest

from hpctrain.data.sources.functions import Functions, _may_pass
from hpctrain.errors import DataError


@pytest.mark.parametrize(
    ("body", "may_pass"),
    [
        ("pass", True),
        ("return 1", False),
        ("if a:\n  return 1", True),
        ("if a:\n  return 1\nelse:\n  raise b", False),
        ("for a in b:\n  return a", True),
        ("while True:\n  a()", False),
        ("while True:\n  if a:\n    break", True),
        ("while True:\n  for a in b:\n    break", False),
        ("while a:\n  return", True),
        ("with a:\n  return", False),
        ("try:\n  return a()\nexcept b:\n  pass", True),
        ("try:\n  return a()\nexcept b:\n  raise", False),
        ("try:\n  a()\nfinally:\n  return", False),
        ("def a():\n  return", True),
    ],
)
def test_whether_the_end_is_reached(body: str, may_pass: bool) -> None:
    assert _may_pass(ast.parse(body).body) == may_pass


def test_trees_of_a_module(tmp_path: Path) -> None:
    text = "def a():\n  return b(c)\nclass D:\n  def e(self):\n    pass\ndef large():\n  return [1, 2, 3, 4, 5, 6, 7]\n"
    (tmp_path / "ast.py").write_text(text)
    source = Functions(tmp_path, 6)
    assert len(source) == 2, "one is too large"
    trees, targets = source.read(np.arange(2))
    assert targets.tolist() == [1, 0]
    assert trees[0, :, 1].tolist() == [0, 0, 1, 2, 2, 0], "function, return, call, its name and argument"
    assert (trees[:, :, 0] > 0).sum(1).tolist() == [5, 2]
    with pytest.raises(DataError, match=r"increase data.context"):
        Functions(tmp_path, 1)
