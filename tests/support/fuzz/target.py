"""A target is a reader with its seeds. A case is a byte of options, and then the content of a file."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from support.fuzz.mutate import Mutation, change_bytes, change_json, change_words

TESTS = Path(__file__).parents[2]
AS_JOB = 0xF0
"""From these options on, a target may use the file as a job does. That is slow, so few cases have them."""
MALFORMED = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError, struct.error)
"""Raised by a mutation or a repair of content that has lost its structure."""


@dataclass(frozen=True)
class Target:
    """Attributes:
    read: takes options, content and a folder. It writes the files, with right checksums, reads them, uses the
        values, and asserts on them.
    seeds: takes a folder, and yields options and valid content.
    percent: its share of all cases; slow readers have less.
    change: a mutation that knows the format.
    """

    read: Callable[[int, bytes, Path], None]
    seeds: Callable[[Path], Iterable[tuple[int, bytes]]]
    percent: int
    change: Mutation = change_json

    @property
    def name(self) -> str:
        return self.read.__name__.removeprefix("read_")

    def mutate(self, case: bytes, random: Random, of_bytes: Mutation = change_bytes) -> bytes:
        keeps_options = case and random.random() < (0.9 if case[0] < AS_JOB else 0.2)
        options, content = case[:1] if keeps_options else random.randbytes(1), case[1:]
        with suppress(*MALFORMED):
            if random.random() < 0.7:
                return options + self.change(content, random)
        return options + random.choice((of_bytes, change_words))(content, random)


def put(path: Path, content: bytes) -> Path:
    """A new file: some file systems flush one that is overwritten."""
    path.unlink(missing_ok=True)
    path.write_bytes(content)
    return path
