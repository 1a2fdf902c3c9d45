"""`PYTHONPATH=tests python -m support.growth`: what a rank uses in each phase of a job, as a table in Markdown."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from support.growth.counts import MEASURES, SIZES, WORLDS, count, excesses

with tempfile.TemporaryDirectory() as folder:
    counts = count(Path(folder), WORLDS)
print(f"On {' / '.join(f'{size:,}' for size in SIZES)} ranks:\n")
print("| case | phase | rank | messages | kB sent and received | file operations | MB of RSS added |")
print("| --- " * 7 + "|")
for case, phase in dict.fromkeys(key[:2] for key in counts):
    for role in dict.fromkeys(key[2] for key in counts):
        cells = [
            " / ".join(f"{sum(causes.values()) / unit:,.0f}" for causes in counts[case, phase, role, measure].values())
            for measure, unit in zip(MEASURES, (1, 1000, 1, 10**6), strict=True)
        ]
        print(f"| {' | '.join([case, phase, role, *cells])} |")
sys.exit("\n".join(f"{', '.join(key)}: {text}" for key, text in excesses(counts)) or 0)
