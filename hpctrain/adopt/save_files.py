"""`Save`: a file or folder that a script has written, and what its structure shows. No pickle is loaded."""

from __future__ import annotations

import json
import math
import os
import pickletools
import re
import zipfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import numpy as np

from hpctrain.base.fresh_files import fresh_status

TEMPORARY = re.compile(r"^\.?tmp|[._-]tmp($|[._-])|\.(temp|partial|part|incomplete)$")
LOG = re.compile(r"\.(log|out|err|csv|jsonl|lock)$|tfevents|^\.nfs|(^|[._-])logs?\.txt$")

_NEVER_EMPTY = (".pt", ".pth", ".bin", ".ckpt", ".pkl", ".npy", ".npz", ".json", ".safetensors", ".metadata")
_OLD_TORCH_SAVE = b"\x80\x02\x8a\x0a\x6c\xfc"  # raw tensors follow its pickles
_MOST_PARSED_BYTES = 2**26


@dataclass(frozen=True)
class Save:
    """One match of a pattern at one moment.

    Attributes:
        name: its path below the folder that all matches share.
        files: the bytes and the time of change, in nanoseconds, by the path inside it; "" if it is a file itself.
        inode: a copy has another.
    """

    name: str
    files: dict[str, list[int]]
    inode: int

    @classmethod
    def read(cls, path: Path, name: str) -> Save | None:
        """None if it is gone, or files vanish meanwhile. Logs are left out, because they grow between saves."""
        try:
            status = fresh_status(path)
            if not path.is_dir():
                return cls(name, {"": [status.st_size, status.st_mtime_ns]}, status.st_ino)
            files = {}
            for folder, _, names in os.walk(path):
                for file in (Path(folder, name) for name in names if not LOG.search(name)):
                    of_file = fresh_status(file) if file.is_file() else file.lstat()
                    files[str(file.relative_to(path))] = [of_file.st_size, of_file.st_mtime_ns]
        except OSError:
            return None
        return cls(name, files, status.st_ino)

    @property
    def time(self) -> int:
        """Of its last change, in nanoseconds."""
        return max((changed for _, changed in self.files.values()), default=0)

    @property
    def sizes(self) -> dict[str, int]:
        """The bytes of each file, which a copy keeps."""
        return {file: size for file, (size, _) in self.files.items()}

    @property
    def layout(self) -> Counter[str]:
        """How many files it has of each `family`."""
        return Counter(map(family, self.files))

    def inspect(self, path: Path) -> tuple[str, list[str]]:
        """Why it is certainly incomplete, or else nothing; and its files of formats that do not show their end."""
        if not self.files:
            return "it is empty", []
        unknown = []
        for file in self.files:
            folder, name = os.path.split(file)
            if TEMPORARY.search(name):
                return f"it holds the temporary file {file}", []
            if name.endswith(".distcp"):  # torch.distributed.checkpoint writes .metadata last
                if os.path.join(folder, ".metadata") not in self.files:
                    return "it lacks .metadata", []
            elif (is_whole := _is_whole(path / file)) is None:
                unknown.append(file)
            elif not is_whole:
                return f"{file or 'it'} is cut off", []
        return "", unknown

    def has_last_files(self, num_ranks: int) -> bool:
        """Whether it is a folder of a known library, with the files that this writes last."""
        if ".metadata" in self.files or "commit_success.txt" in self.files:  # of torch, and of Orbax
            return True
        layout = self.layout
        if "trainer_state.json" in self.files:
            return layout["rng_state.pth"] + layout["rng_state_#.pth"] >= num_ranks
        return layout["random_states_#.pkl"] >= num_ranks  # of Accelerate


def family(name: str) -> str:
    """The name without its numbers."""
    return re.sub(r"\d+", "#", name)


def numbers(name: str) -> list[int]:
    """By these step_10 comes after step_9."""
    return [int(digits) for digits in re.findall(r"\d+", name)]


def _is_whole(path: Path) -> bool | None:
    """None if its format does not show that."""
    try:
        with path.open("rb") as file:
            size, start = os.fstat(file.fileno()).st_size, file.read(8)
            file.seek(0)
            if size < 2 and path.name.endswith(_NEVER_EMPTY):
                return False
            if path.suffix == ".safetensors":
                return _is_whole_safetensors(file, size)
            if start.startswith(b"PK\x03\x04"):  # torch.save, np.savez, Keras
                return zipfile.is_zipfile(file)
            if start.startswith(b"\x93NUMPY\x01"):
                np.lib.format.read_magic(file)
                shape, _, dtype = np.lib.format.read_array_header_1_0(file)
                return None if dtype.hasobject else size >= file.tell() + math.prod(shape) * dtype.itemsize
            if re.match(b"\x80[\x02-\x05]", start) and not start.startswith(_OLD_TORCH_SAVE):
                return _is_whole_pickle(file, size)
            if path.suffix == ".json" and size < _MOST_PARSED_BYTES:
                return _is_whole_json(file)
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return False
    return None


def _is_whole_safetensors(file: BinaryIO, size: int) -> bool:
    length = int.from_bytes(file.read(8), "little")
    if 8 + length > size:
        return False
    tensors = [entry for name, entry in json.loads(file.read(length)).items() if name != "__metadata__"]
    return bool(size >= 8 + length + max((tensor["data_offsets"][1] for tensor in tensors), default=0))


def _is_whole_json(file: BinaryIO) -> bool | None:
    try:
        json.load(file)
    except json.JSONDecodeError as error:
        return None if error.msg == "Extra data" else False  # a log with an object on each line
    return True


def _is_whole_pickle(file: BinaryIO, size: int) -> bool | None:
    """It only parses the opcodes."""
    file.seek(size - 1)
    if file.read(1) != b".":
        return False
    if size > _MOST_PARSED_BYTES:
        return None
    file.seek(0)
    try:
        for _ in pickletools.genops(file):
            pass
    except ValueError:  # joblib puts raw arrays between them
        return None
    return file.tell() == size or None
