"""Signatures of functions whose annotations cannot be evaluated."""

import sys

import pytest

from hpctrain.base.signatures import signature_of


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate annotations at the definition")
def test_a_type_that_only_a_type_checker_knows_is_a_text():
    names = {}
    exec("def make(slopes: Sequence[float] = (), size: int = 1): ...\ndef plain(size: int): ...", names)
    assert [*map(str, signature_of(names["make"]).parameters.values())] == [
        "slopes: 'Sequence[float]' = ()",
        "size: 'int' = 1",
    ]
    assert signature_of(names["plain"]).parameters["size"].annotation is int
