"""`WeightCopies`: copies of weights that later checkpoints need, such as the best ones, kept out of host memory.

Rank 0 writes a large copy to a file, which all ranks map. The ranks of a node share its pages, and the system drops
them when memory is short. An encrypted run keeps its copies in memory.
"""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import torch

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.arrays.alignment import ALIGNMENT
from hpctrain.base.fresh_files import afresh

Weights = Mapping[str, torch.Tensor]

MOST_BYTES_IN_MEMORY = 2**22
_INTEGERS = {1: torch.int8, 2: torch.int16}


class WeightCopies:
    """All ranks create it, and call its method."""

    def __init__(self, run: AdoptedRun) -> None:
        self._run = run
        self._folder = run.run_dir.checkpoints / ".weights"
        if run.world.rank == 0:
            self._remove_files()  # those of a killed start
            run.at_end(self._remove_files)

    def copy(self, name: str, weights: Weights) -> dict[str, torch.Tensor]:
        """Return a copy on the host, which replaces the earlier one of this `name`. Raises MemoryShortage."""
        run = self._run
        num_bytes = sum(array.nbytes for array in weights.values())
        sums = checksums(weights)
        wants_file = num_bytes > MOST_BYTES_IN_MEMORY and len(sums) == len(weights) and not run.run_dir.key
        is_common = all(other == (True, sums) for other in run.world.comm.gather_objects((wants_file, sums)))
        if is_common and (written := run.session.world.ranks.once(lambda: self._write(name, weights))):
            return _mapped(*written, weights)
        run.make_room(num_bytes, "a copy of the weights")
        return {key: array.detach().to("cpu", copy=True) for key, array in weights.items()}

    def _write(self, name: str, weights: Weights) -> tuple[Path, dict[str, int]] | None:
        """Return the file and the position of each array; None if the disk has no room."""
        path = self._folder / f"{name}.{secrets.token_hex(4)}"  # other nodes may have cached an earlier name
        positions = {}
        try:
            self._folder.mkdir(exist_ok=True)
            for earlier in self._folder.glob(f"{name}.*"):
                earlier.unlink()
            with path.open("wb") as file:
                for key, array in weights.items():
                    file.write(bytes(-file.tell() % ALIGNMENT))
                    positions[key] = file.tell()
                    file.write(array.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
        except OSError:
            with suppress(OSError):
                path.unlink()
            return None
        return path, positions

    def _remove_files(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)


def _mapped(path: Path, positions: Mapping[str, int], weights: Weights) -> dict[str, torch.Tensor]:
    content = torch.from_file(
        str(afresh(path)), shared=False, size=path.stat().st_size, dtype=torch.uint8, device="cpu"
    )
    return {
        key: content[positions[key] : positions[key] + array.nbytes].view(array.dtype).view(array.shape)
        for key, array in weights.items()
    }


def checksums(weights: Weights) -> dict[str, int]:
    """Return a sum over the bits of this rank's part of each plain tensor. Integers add up alike in any order."""
    sums = {}
    for name, array in weights.items():
        local = array.detach()
        if hasattr(local, "to_local"):
            local = local.to_local()
        if type(local) is torch.Tensor and local.layout == torch.strided and not local.is_meta:
            kind = _INTEGERS.get(local.itemsize, torch.int32)
            sums[name] = int(local.contiguous().view(-1).view(kind).sum(dtype=kind)) if local.numel() else 0
    return sums
