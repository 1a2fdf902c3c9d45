"""The process of one sample: `python -m benchmarks.input.sample CASE CONTENDER FOLDER SAMPLES LIMIT`.

It prints its seconds, and the bytes that it has read over the size of the files.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sized
from pathlib import Path

from benchmarks.harness.free_pages import touch_free_pages
from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.base.importing import importing

with importing():
    import numpy as np
    import torch

    from benchmarks.input.cases import CASES

MOST_NEW_COPIES = 2  # of the decoded data, that a contender claims with all its buffers


def main() -> None:
    case, contender, folder = CASES[sys.argv[1]], sys.argv[2], Path(sys.argv[3])
    num_in_files, limit = int(sys.argv[4]), float(sys.argv[5])
    file_bytes = sum(path.stat().st_size for path in folder.iterdir())
    torch.set_num_threads(1)
    keep_freed_memory()  # as in a job
    batches = case.contenders[contender](folder)
    touch_free_pages(MOST_NEW_COPIES * case.sample_bytes * num_in_files)
    seconds, num_bytes = measure(batches, case.num_epochs * num_in_files, file_bytes, limit)
    print(seconds, num_bytes / file_bytes)


def measure(batches: Iterator[Sized], num_samples: int, file_bytes: int, limit: float) -> tuple[float, float]:
    """The seconds and the bytes read for all batches; beyond `limit` seconds they are extrapolated."""
    began, bytes_before = time.perf_counter(), bytes_read()
    marks, num_read = [(0.0, 0, 0)], 0  # seconds, bytes and samples, about once a second
    for batch in batches:
        num_read += len(batch)
        seconds = time.perf_counter() - began
        if seconds - marks[-1][0] >= 1 or num_read == num_samples:
            marks.append((seconds, bytes_read() - bytes_before, num_read))
            if seconds >= limit and marks[-2][1] >= 0.98 * file_bytes:  # until then a cache is being filled
                break
    else:
        assert num_read == num_samples
    last, latest_second = np.array(marks[-1]), np.subtract(marks[-1], marks[-2])
    seconds, num_bytes, _ = last + latest_second * (num_samples - num_read) / latest_second[2]
    return float(seconds), float(num_bytes)


def bytes_read() -> int:
    fields = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(fields["rchar"])


if __name__ == "__main__":
    main()
