"""What each rank of torchrun runs."""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.harness.quick_imports import quick_imports
from benchmarks.whole_jobs.cases import CASES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=CASES)
    parser.add_argument("data", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--prepare-once", action="store_true")
    asked = parser.parse_args()

    with quick_imports():
        from benchmarks.whole_jobs.script_training import train

    train(CASES[asked.case], asked.data, asked.folder, workers=asked.workers, prepare_once=asked.prepare_once)


if __name__ == "__main__":
    main()
