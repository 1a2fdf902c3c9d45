"""`benchmarks` is not installed: it is imported from the repository."""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3]))  # for `benchmarks`
