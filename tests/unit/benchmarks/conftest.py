"""`benchmarks` is not installed: it is imported from the repository."""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))  # for `benchmarks`; Opacus installs a package of that name
