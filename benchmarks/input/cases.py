"""All cases of this benchmark, by name."""

from __future__ import annotations

from benchmarks.input import hdf5, jpeg
from benchmarks.input.case import Case

CASES: dict[str, Case] = {**hdf5.CASES, **jpeg.CASES}
