"""How long does a whole job take, from launch to exit, beside a script for torchrun?

Jobs have 2 ranks. The data are a table of 28 columns (table: Parquet; csv), images of 3 x 32 x 32 bytes (npy), maps of
4 x 128 x 128 floats (HDF5), and JPEG files of 224 x 224 pixels, which are only divided by 255. Cases with "light" have
a model that costs almost nothing. So has jpeg-workers, which is one epoch on one rank, with 2 workers and with none.

`script` uses DDP, holds all data in each rank, and normalises each batch. It reads JPEGs with a DataLoader, on 2 ranks
with one worker each. `script_prepared` decodes and normalises once, before its first step, into memory that the ranks
share. It gathers batches into a reused buffer. Both import without garbage collection and without torch's
compiler. `other` is another checkout of hpctrain.

"step" is the mean of all steps, with their wait for data, and "samples" is their rate. "memory" is the peak of the
node, with launchers, workers and shared memory, and without pages of files. It is right only on an idle machine.
"accuracy" is that on held-out samples. The benchmark fails if it is near chance, unless the data are scaled down.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, some_of
from benchmarks.harness.machine import ROOT, commit_of
from benchmarks.harness.measure import in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample
from benchmarks.whole_jobs.cases import CASES, CONTENDERS
from benchmarks.whole_jobs.data_files import NUM_CLASSES, generated
from benchmarks.whole_jobs.launches import UNITS, measure_job

SMALLEST_SCALE = 0.02
LEAST_TIMES_CHANCE = 1.3
COMPARISONS = {
    "times script": {
        "hpctrain": ["script"],
        "script_prepared": ["script"],
        "other": ["script"],
        "hpctrain_workers": ["script_workers"],
    },
    "times script_prepared": {"hpctrain": ["script_prepared"]},
    "times other": {"hpctrain": ["other"]},
    "times no workers": {"hpctrain_workers": ["hpctrain"], "script_workers": ["script"]},
}


def main() -> None:
    made = parser(__doc__, repeats=5)
    made.add_argument("--cases", type=some_of(CASES), default=",".join(CASES), help="comma-separated")
    made.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS), help="comma-separated")
    made.add_argument("--scale", type=float, default=1.0, help="multiplies the number of samples")
    made.add_argument("--data", type=Path, help="a folder that keeps the generated data for later calls")
    made.add_argument("--other", type=Path, help="another checkout of hpctrain, for the contender `other`")
    asked = made.parse_args()
    if asked.scale < SMALLEST_SCALE:
        made.error(f"--scale: {asked.scale}, and must be at least {SMALLEST_SCALE}")
    environment = {}
    if asked.other is None:
        asked.contenders = [name for name in asked.contenders if name != "other"]
    elif (asked.other / "hpctrain" / "__init__.py").exists():
        environment["other"] = commit_of(asked.other)
    else:
        made.error(f"--other: {asked.other} does not contain the package hpctrain")

    report = Report("whole_jobs", (__doc__ or "").strip(), UNITS, COMPARISONS, environment=environment)
    with tempfile.TemporaryDirectory() as temporary:
        folder = asked.data or Path(temporary)
        publish((sample for name in asked.cases for sample in measure(name, folder, asked)), report, asked)


def measure(name: str, folder: Path, asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples of one case."""
    case = CASES[name]
    num_samples = round(asked.scale * case.num_samples)
    data = generated(folder, case.source, num_samples)
    contenders = [contender for contender in case.contenders if contender in asked.contenders]
    for repeat, contender in in_turns(contenders, asked.repeats):
        checkout = asked.other.resolve() if contender == "other" else ROOT
        figures = measure_job(name, contender, data, checkout)
        print(f"{name}, {contender}: job {figures['job']:.1f} s, step {1e3 * figures['step']:.2f} ms", flush=True)
        if asked.scale >= 1 and figures["accuracy"] < LEAST_TIMES_CHANCE / NUM_CLASSES[case.source]:
            raise SystemExit(f"{contender} has not learnt in the case {name}: accuracy {figures['accuracy']:.1%}")
        for measured, value in figures.items():
            yield Sample({"case": name, "samples": num_samples, "measured": measured}, contender, repeat, value)


if __name__ == "__main__":
    main()
