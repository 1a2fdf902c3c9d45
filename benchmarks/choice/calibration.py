"""Prints the constants of `hpctrain/costs/calibration.py`, from the kept runs of `choice --calibrate`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import log
from pathlib import Path
from statistics import pvariance
from typing import Any

from benchmarks.harness.result_files import read_measurements
from hpctrain.costs.calibration import Calibration

DATA = Path(__file__).with_name("result-calibration.jsonl")
ONE_IN = 10  # runs may be outside the interval


def calibrate(runs: Sequence[Mapping[str, Any]]) -> Calibration:
    """The fixed time with which the ratios of step to forecast differ least, and their conformal quantiles.

    A further run of the same kind is below the k-th smallest of n ratios with probability k / (n + 1).
    """
    outside = (len(runs) + 1) // ONE_IN
    if not (above := outside // 2):
        raise SystemExit(f"a calibration needs {2 * ONE_IN - 1} runs, and there are {len(runs)}")

    def ratios(fixed: float) -> list[float]:
        return sorted(run["seconds"] / (run["forecast"]["step_seconds"] + run["crowding"] * fixed) for run in runs)

    fixed = min((tenths / 1e4 for tenths in range(101)), key=lambda seconds: pvariance(map(log, ratios(seconds))))
    return Calibration(fixed, round(ratios(fixed)[outside - above - 1], 2), round(ratios(fixed)[-above], 2))


if __name__ == "__main__":
    print(calibrate(read_measurements(DATA)))
