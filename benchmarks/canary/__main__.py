"""How much of a job's time does the canary take?

The main job is trained, and then evaluated. "canary" is the time in which rank 0 records or checks canaries, and
"rest" is the other time of the command, without the start of Python. Each repeat is a launch of its own.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path
from subprocess import DEVNULL

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

LONGEST_SECONDS = 1800.0  # of one launch: what takes longer hangs


def main() -> None:
    options = parser(__doc__, repeats=5)
    options.add_argument("--ranks", type=positive_numbers, default="8", help="world sizes")
    options.add_argument("--set", nargs="+", default=[], metavar="SETTING", help="of the job")
    asked = options.parse_args()
    report = Report("canary", (__doc__ or "").strip(), "ms", {"times the rest": {"canary": ["rest"]}})
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    script = str(Path(__file__).with_name("rank.py"))
    for ranks in asked.ranks:
        for repeat in range(asked.repeats):
            with tempfile.TemporaryDirectory() as folder:
                out, run = Path(folder, "samples.jsonl"), Path(folder, "run")
                for words in (["train", f"run.dir={run}", *asked.set], ["evaluate", str(run)]):
                    command = [script, str(out), str(repeat), *words]
                    finish(start(command, ranks, tuned(ranks), stdout=DEVNULL), LONGEST_SECONDS)
                yield from read_samples(out)


if __name__ == "__main__":
    main()
