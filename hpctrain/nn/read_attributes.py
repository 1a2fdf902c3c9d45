"""Finds the attributes of `self` that a method reads, from its byte code."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from types import CodeType


@cache
def read_attributes(kind: type, method: str) -> frozenset[str]:
    """Also those of the methods of its class that it calls, but none that it has assigned itself before."""
    found: set[str] = set()
    names = [method]
    while names:
        code = getattr(getattr(kind, names.pop(), None), "__code__", None)
        if code and code.co_argcount:
            new = {*_read_in(code, code.co_varnames[0])} - found
            found |= new
            names += new
    return frozenset(found)


def _read_in(code: CodeType, variable: str) -> Iterator[str]:
    assigned = set()
    for before, instruction in pairwise(dis.get_instructions(code)):
        loaded = before.argval[-1] if isinstance(before.argval, tuple) and before.argval else before.argval
        if "LOAD" not in before.opname or "CONST" in before.opname or loaded != variable:
            continue
        if instruction.opname == "STORE_ATTR":
            assigned.add(instruction.argval)
        elif instruction.opname in ("LOAD_ATTR", "LOAD_METHOD") and instruction.argval not in assigned:
            yield instruction.argval
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _read_in(inner, variable)
