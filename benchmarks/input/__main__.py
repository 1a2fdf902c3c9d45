"""How long do two shuffled epochs take to read, beside torch's DataLoader?

One process with one thread reads batches of 64 as normalised float32, from files in the page cache. A time includes
opening the data. hpctrain then also checks all values and measures their mean and deviation; DataLoader is given
these. DataLoader is stopped after some seconds, once it has read as many bytes as the files have; its remaining
samples are counted at the rate of its last second. "read" is the bytes that a contender asked of files, over the
size of the files.

HDF5 has rows of 8 kB: contiguous, in chunks of 128 rows, or compressed in the chunks that h5py chooses. hpctrain keeps
a copy of the file in memory, and reads whole batches. With "all chunks cached", HDF5's own cache holds the file. With
"in memory", the data set reads the file into an array at its start, and takes whole batches from that. Every rank would
need either for itself.

JPEGs have 500 x 375 pixels, and get a random crop of 224 x 224. "first" is twice a first epoch, in which hpctrain fills
its decoded copy; "later" is two epochs after it, for which "cached" has a decoded copy too. With "shrunk", both crop by
torch's kernel, and their copies have a shorter side of 256 pixels (`data.shrink_to`). All keep freed memory.
"""

from __future__ import annotations

import gc
import math
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import torch

from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.measure import in_turns
from benchmarks.harness.page import digits
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample
from benchmarks.harness.summary import Row
from benchmarks.input import hdf5, jpeg
from benchmarks.input.case import NUM_EPOCHS, Contender, Files
from hpctrain.arrays.freed_memory import keep_freed_memory

CASES: dict[str, Callable[[Path, int | None], Files]] = {**hdf5.CASES, **jpeg.CASES}
"""Each writes its files into a folder; with None as many samples as it needs to be realistic."""


def main() -> None:
    options = parser(__doc__, repeats=5, in_parts=False)
    options.add_argument("--cases", type=some_of(CASES), default=",".join(CASES), help="comma-separated")
    options.add_argument("--samples", type=positive, help="in the files of each case")
    options.add_argument("--seconds", type=positive, default=2, help="after which DataLoader is stopped")
    asked = options.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory()  # as in a job
    times_read: dict[tuple[str | int, str], float] = {}

    def samples() -> Iterator[Sample]:
        for case in asked.cases:
            with tempfile.TemporaryDirectory() as folder:
                files = CASES[case](Path(folder), asked.samples)
                for repeat, name in in_turns(files.contenders, asked.repeats):
                    limit = math.inf if name.startswith("hpctrain") else asked.seconds
                    seconds, num_bytes = measure(files.contenders[name], files, limit)
                    times_read[case, name] = num_bytes / files.num_bytes
                    yield Sample({"data": case, "samples": files.num_samples}, name, repeat, seconds)

    def rate(row: Row) -> str:
        return f"{NUM_EPOCHS * int(row.case['samples']) / row.value.median:,.0f}"

    columns = {"samples/s": rate, "read": lambda row: digits(times_read[row.case["data"], row.contender])}
    peers = ("DataLoader", "DataLoader, all chunks cached", "DataLoader, in memory", "DataLoader, cached")
    comparisons = {"times hpctrain": {peer: ["hpctrain"] for peer in peers}}
    publish(samples(), Report("input", (__doc__ or "").strip(), "s", comparisons, columns=columns), asked)


def measure(contender: Contender, files: Files, limit: float) -> tuple[float, float]:
    """The seconds and the bytes read for all epochs; beyond `limit` seconds they are extrapolated."""
    num_samples = NUM_EPOCHS * files.num_samples
    gc.collect()
    began, bytes_before = time.perf_counter(), bytes_read()
    marks, num_read = [(0.0, 0, 0)], 0  # seconds, bytes and samples, about once a second
    for batch in contender():
        num_read += len(batch)
        seconds = time.perf_counter() - began
        if seconds - marks[-1][0] >= 1 or num_read == num_samples:
            marks.append((seconds, bytes_read() - bytes_before, num_read))
            if seconds >= limit and marks[-2][1] >= 0.98 * files.num_bytes:  # until then a cache is being filled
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
