"""Random changes of bytes, of words, and of the values that a file holds."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from math import inf, nan
from random import Random
from typing import Any

Mutation = Callable[[bytes, Random], bytes]

INTEGERS = (0, 1, 2, 3, -1, 33, 65, 255, 2**31, 2**32 - 1, 10**15, 2**63 - 1, -(2**63), 2**64, 10**400)
REALS = (0.0, 0.5, 2.0, -1.0, 1e-320, 1e-200, 1e18, 1e308, inf, -inf, nan)
TEXTS = ("", "x", "auto", "../outside", "/", "a\0b", "\ud800", "é²", "(,", "O", "BF16", "0-9999999999", "x" * 300)
VALUES = (*INTEGERS, *REALS, *TEXTS, None, True, False, [], {}, [[]], [1] * 70, [10**15, 0], [-1, -1], {"x": None})
WORDS = (
    *(str(number).encode() for number in (*INTEGERS, *REALS)),
    *(word.encode() for word in ("", "\r\n", '""', "NA", "true", "1,5", "1.234", "sep=", "²", "٣", "\ufeff", "é")),
    *(bytes([byte]) for byte in b"\0\r\n\t ,;|\"'#=[]{}.-\\\xff"),
    *(b"9" * 4400, b"0x" + b"f" * 3700, b"[" * 1100, b"[" * 400 + b"]" * 400, b"a." * 600 + b"a"),
)


def change_bytes(content: bytes, random: Random) -> bytes:
    start = random.randint(0, len(content))
    stop = start + random.choice((0, 1, 1, 1, 2, 4, 8, 64, len(content)))
    old = content[start:stop]
    new = random.choice((b"", 2 * old, bytes(len(old)), b"\xff" * len(old), random.randbytes(len(old) or 1)))
    return content[:start] + new + content[stop:]


def change_words(content: bytes, random: Random) -> bytes:
    """Replace a word, a mark or a line, or put another before it."""
    words = re.findall(rb"\w+|\W" if random.random() < 0.8 else rb".*\n|.+", content) or [b""]
    place = random.randrange(len(words))
    words[place : place + random.randint(0, 1)] = [random.choice(random.choice((WORDS, words)))]
    return b"".join(words)


def similar(value: Any, random: Random) -> Any:
    """Another value of the same type, if it is a plain one."""
    if type(value) is int:
        return random.choice((value - 1, value + 1, random.choice(INTEGERS)))
    if type(value) is bytes:
        return change_words(value.rstrip(b"\0"), random)
    return random.choice({float: REALS, str: TEXTS, bool: (not value,)}.get(type(value), VALUES))


def change_tree(tree: Any, random: Random) -> Any:
    """Replace, remove, repeat or rename one entry of nested lists and dicts, in place."""
    root = [tree]
    places = [*_places(root)]
    (holder, key), (other, other_key) = random.choices(places, k=2)
    kind = random.randrange(8)
    if kind == 0 and holder is not root:
        del holder[key]
    elif kind == 1 and isinstance(holder, list):
        holder.append(holder[key])
    elif kind == 1:
        holder[random.choice((str(other_key), random.choice(TEXTS)))] = holder[key]
    elif kind == 2 and isinstance(row := holder[key], list) and all(type(number) is int for number in row):
        step = random.choice((-1, 1))
        holder[key] = [*row[:-2], *(number + step for number in row[-2:])]  # moves a range, and keeps its length
    elif kind == 2:
        holder[key] = json.loads(json.dumps(other[other_key]))
    else:
        holder[key] = random.choice(VALUES) if kind < 5 else similar(holder[key], random)
    return root[0]


def change_json(content: bytes, random: Random) -> bytes:
    return json.dumps(change_tree(json.loads(content), random)).encode()


def _places(holder: Any) -> Iterator[tuple[Any, Any]]:
    for key, value in holder.items() if isinstance(holder, dict) else enumerate(holder):
        yield holder, key
        if isinstance(value, dict | list):
            yield from _places(value)
