"""A digest of the files of a prediction, so that it is never continued with other data."""

from __future__ import annotations

from hashlib import sha256
from operator import add
from pathlib import Path
from zlib import crc32

from hpctrain.data.sources.files import HIDDEN, existing, list_folder, num_bytes, parts_below, reading
from hpctrain.layout.blocks import block
from hpctrain.layout.rank_group import RankGroup

_PIECE_BYTES = 2**20
_MOST_PIECES = 1024


def files_digest(path: str, ranks: RankGroup, hidden: tuple[str, ...] = HIDDEN) -> str:
    """A digest of the names, sizes and bytes of a file or a folder. All ranks, each of which reads a part.

    Of large data only evenly spread pieces are read, and the times of local files stand for the rest.
    `hidden`: see `list_folder`.
    """
    root = ranks.each(lambda: existing(path, "a file or a folder"))

    def choose_pieces() -> tuple[str, list[tuple[str, int]]]:
        with reading(str(root)):
            files = [root] if root.is_file() else list_folder(root, hidden).files
            sizes = {"/".join(parts_below(root, file)): num_bytes(file) for file in files}
            pieces = [(name, start) for name, size in sizes.items() for start in range(0, size, _PIECE_BYTES)]
            step = 1 + len(pieces) // _MOST_PIECES
            times = [int(file.stat().st_mtime) for file in files if step > 1 and isinstance(file, Path)]
        return _digest(sizes, times), pieces[::step]

    def checksums() -> list[int]:
        sums = []
        for name, start in pieces[block(len(pieces), ranks.size, ranks.rank)]:
            place = root / name if name else root
            with reading(str(place)), place.open("rb") as file:
                file.seek(start)
                sums.append(crc32(file.read(_PIECE_BYTES)))
        return sums

    listing, pieces = ranks.once(choose_pieces)
    return _digest(listing, ranks.merged(checksums, add))


def _digest(*values: object) -> str:
    return sha256(ascii(values).encode()).hexdigest()
