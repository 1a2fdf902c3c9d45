"""How long do shuffled epochs take to read, beside torch's DataLoader?

Each sample is a new process with one thread. After its imports, it reads batches of 64 as normalised float32, from
files in the page cache. DataLoader is stopped after some seconds, once it has read as many bytes as the files have; its
remaining samples are counted at the rate of its last second. "read" is the bytes that a contender asked of files, over
the size of the files. All keep freed memory.

HDF5 has rows of 8 kB: contiguous, in chunks of 128 rows, or compressed in the chunks that h5py chooses. A time is that
of opening the file and of two epochs. hpctrain checks all values and measures the mean and deviation of each column. It
keeps a copy of the file in memory, and reads whole batches. With "in memory", the data set of DataLoader reads the file
into an array at its start, and takes whole batches from that. With "measuring", it also checks and measures the array,
in blocks that fit in the processor's cache. The run fails unless it gives the same samples as hpctrain. All other
DataLoaders are given a mean and a deviation, and check nothing. With "all chunks cached", HDF5's own cache holds the
file. Every rank would need the array or that cache for itself.

JPEGs have 500 x 375 pixels, and get a random crop of 224 x 224. "first" is the first epoch, in which hpctrain opens the
data and fills its decoded copy; "later" is two epochs after it, for which "cached" has a decoded copy too. With
"shrunk", both crop by torch's kernel, and their copies have a shorter side of 256 pixels (`data.shrink_to`).
"""

from __future__ import annotations

import math
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.machine import ROOT
from benchmarks.harness.measure import in_turns
from benchmarks.harness.page import digits
from benchmarks.harness.page_cache import read_into_page_cache
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample
from benchmarks.harness.summary import Row
from benchmarks.input.agreement import check_agreement
from benchmarks.input.cases import CASES

LONGEST_SECONDS = 1800.0  # of one sample: what takes longer hangs


def main() -> None:
    options = parser(__doc__, repeats=5, in_parts=False)
    options.add_argument("--cases", type=some_of(CASES), default=",".join(CASES), help="comma-separated")
    options.add_argument("--samples", type=positive, help="in the files of each case")
    options.add_argument("--seconds", type=positive, default=2, help="after which DataLoader is stopped")
    asked = options.parse_args()
    times_read: dict[tuple[str | int, str], float] = {}

    def samples() -> Iterator[Sample]:
        for data in asked.cases:
            case = CASES[data]
            num_samples = asked.samples or case.num_samples
            with tempfile.TemporaryDirectory() as temporary:
                folder = Path(temporary)
                case.write(folder, num_samples)
                check_agreement(case, folder)
                for repeat, name in in_turns(case.contenders, asked.repeats):
                    limit = math.inf if name.startswith("hpctrain") else asked.seconds
                    seconds, times_read[data, name] = measure_in_new_process(data, name, folder, num_samples, limit)
                    yield Sample({"data": data, "samples": num_samples}, name, repeat, seconds)

    def rate(row: Row) -> str:
        num_read = CASES[str(row.case["data"])].num_epochs * int(row.case["samples"])
        return f"{num_read / row.value.median:,.0f}"

    columns = {"samples/s": rate, "read": lambda row: digits(times_read[row.case["data"], row.contender])}
    peers = [name for case in CASES.values() for name in case.contenders if not name.startswith("hpctrain")]
    comparisons = {"times hpctrain": {peer: ["hpctrain"] for peer in peers}}
    publish(samples(), Report("input", (__doc__ or "").strip(), "s", comparisons, columns=columns), asked)


def measure_in_new_process(
    data: str, contender: str, folder: Path, num_samples: int, limit: float
) -> tuple[float, float]:
    """The seconds, and how many times the files were read. A used process would have free memory in its heap."""
    read_into_page_cache(folder)
    arguments = [data, contender, str(folder), str(num_samples), str(limit)]
    command = [sys.executable, "-m", "benchmarks.input.sample", *arguments]
    printed = subprocess.check_output(command, cwd=ROOT, text=True, timeout=LONGEST_SECONDS)
    seconds, times_read = printed.splitlines()[-1].split()
    return float(seconds), float(times_read)


if __name__ == "__main__":
    main()
