"""Finds the files of settings that a script reads, by their names. In doubt a file is left out, as an output."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, pairwise
from pathlib import Path

from hpctrain.base.file_names import CONFIGURATION, OUTPUT, SECRET, SETTINGS_SUFFIXES

_WRITING = re.compile(r"""(?i)^-o |save|write|dump|export|["'][wax]b?["']""")
_MOST_FILES = 200  # of Hydra's folder


def in_arguments() -> Iterator[Path]:
    """Those among the script's arguments. Most JSON is written by programs."""
    for option, word in pairwise(sys.argv):
        path = Path(word.rpartition("=")[2])
        names = f"{option if option.startswith('-') else ''} {word.rpartition('=')[0]} {path.name}"
        if OUTPUT.search(names) or _WRITING.search(names) or SECRET.search(path.name):
            continue
        is_named_so = CONFIGURATION.search(f"{names} {path.parent}") or "args" in names
        if path.suffix in (".py", *SETTINGS_SUFFIXES) and (path.suffix != ".json" or is_named_so):
            yield path


def in_source(script: Path) -> Iterator[Path]:
    """Those that the script itself names, such as "config.yaml" or Hydra's folder "conf", relative to its folder."""
    with suppress(OSError):
        source = script.read_text(errors="replace")
        read, written = set[str](), set[str]()
        for line in source.splitlines():
            texts = re.findall(r"""["']([\w./-]+)["']""", line)
            (written if _WRITING.search(line) else read).update(filter(CONFIGURATION.search, texts))
        for text in read - written:
            for place in {Path(text).absolute(), script.parent / text}:
                files = _composed_from(place, source) if "hydra" in sys.modules and place.is_dir() else [place]
                for file in files:
                    is_input = not (OUTPUT.search(f"{text} {file.name}") or SECRET.search(file.name))
                    if file.suffix in SETTINGS_SUFFIXES and is_input:
                        yield Path(os.path.relpath(file, script.parent))


def _composed_from(folder: Path, source: str) -> Iterator[Path]:
    """Hydra reads a file only if the script, its arguments or another file that it reads names it."""
    unread = set(islice(folder.rglob("*.yaml"), _MOST_FILES))
    texts = [source, *sys.argv]
    while texts:
        words = set(re.findall(r"[\w.-]+", texts.pop()))
        for file in [file for file in unread if words & {file.stem, file.name}]:
            unread.remove(file)
            texts.append(file.read_text(errors="replace"))
            yield file
