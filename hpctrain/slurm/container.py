"""`submit --container`: the image, and the folders of the host that it must see."""

from __future__ import annotations

import os.path
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import read_json_object
from hpctrain.errors import InputError
from hpctrain.launch.environment import key_variables, tuning_file
from hpctrain.launch.user_script import UserScript
from hpctrain.run_dir.find_run import find_run

# Binding one of these would hide the image's own programs, or its Python.
_OF_THE_SYSTEM = re.compile(r"/(opt|var|var/lib|run|usr(/local)?(/s?bin|/lib\w*|/share)?|s?bin|lib\w*|etc)?")
_OF_THE_KERNEL = ("/dev", "/proc", "/sys")
_SEPARATORS = re.compile("[,:]")  # in the value of --bind
_MOST_ENTRIES = 10_000
_MOST_SIBLINGS = 8
_DEFAULT_CACHES = ("~/.cache/huggingface", "~/.cache/torch")  # often links to a larger disk


def check_image(image: str) -> None:
    """Raise InputError if it is neither a file, a folder nor an address."""
    if not re.match(r"[a-z-]+:", image) and not os.path.exists(image):
        raise InputError(f"--container {image} is not found (in {Path.cwd()}): name a .sif file or a folder")


def named_paths(settings: Any, data: Any, script: UserScript | None) -> list[str]:
    """All texts that may be paths: in nested `settings`, in the script's arguments, and in the runs that it names.

    So are the links in the folders of `data` and of arguments, since data are often put together from several places.
    """
    texts = [*texts_in(settings), key_variables()[0], tuning_file()]
    texts += filter(os.path.isdir, map(os.path.expanduser, _DEFAULT_CACHES))
    inputs = [*texts_in(data)]
    if script and script.file and script.name != "hpctrain":
        texts.append(str(script.file))
    for argument in script.arguments if script else ():
        inputs += [argument, argument.partition("=")[2]]
        if script and script.name == "hpctrain":  # evaluate and predict read the data and the base model of a run
            with suppress(InputError, OSError):
                inputs += texts_in(read_json_object(find_run(argument).job))
    return [*texts, *inputs, *(link for folder in {*inputs} - {""} for link in _links_in(folder))]


def _links_in(text: str) -> Iterator[str]:
    """Those among the first entries of a folder and its subfolders, level by level. The ranks report further ones."""
    root = os.path.abspath(os.path.expanduser(text))
    folders = deque([] if _OF_THE_SYSTEM.fullmatch(root) else [root])
    num_entries = 0
    while folders and num_entries < _MOST_ENTRIES:
        with suppress(OSError, ValueError), os.scandir(folders.popleft()) as entries:
            for entry in islice(entries, _MOST_ENTRIES - num_entries):
                num_entries += 1
                if entry.name.startswith(".") or entry.name == "bin":  # an environment links to the host's Python
                    continue
                if entry.is_symlink():
                    yield entry.path
                elif entry.is_dir():
                    folders.append(entry.path)


def folders_to_bind(paths: Iterable[str]) -> list[str]:
    """The fewest folders that hold these paths, or what exists of them, and the targets of their links.

    The working directory is always bound, and so is not among them.
    """
    wanted = set()
    for text in {*paths}:
        if "://" in text or "\0" in text:
            continue
        path = os.path.abspath(os.path.expanduser(text))
        wanted |= {_to_bind(path), _to_bind(os.path.realpath(path))}
    # Each class of a data set may be a link, and a command line has a limited length.
    siblings = Counter(folder.parent for folder in wanted if folder)
    wanted |= {_to_bind(str(parent)) for parent, number in siblings.items() if number > _MOST_SIBLINGS}
    folders = [Path.cwd()]
    for folder in sorted(filter(None, wanted)):
        if not any(folder.is_relative_to(other) for other in folders):
            folders.append(folder)
    return [str(folder) for folder in folders[1:]]


def _to_bind(text: str) -> Path | None:
    """The nearest folder that can be bound; the file itself if it lies directly in a folder of the system."""
    path = Path(text)
    if any(map(path.is_relative_to, _OF_THE_KERNEL)):
        return None
    for folder in (path, *path.parents):
        if _OF_THE_SYSTEM.fullmatch(str(folder)):
            break
        if os.path.isdir(folder) and not _SEPARATORS.search(str(folder)):
            return folder
    return path if os.path.isfile(path) and not _SEPARATORS.search(text) else None


def texts_in(value: Any) -> Iterator[str]:
    """The strings of nested settings. Keys too: those of data.mix are paths."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from texts_in([*value, *value.values()])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from texts_in(item)
