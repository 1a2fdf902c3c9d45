"""A training job on four hosts of two ranks, which share the cores of this machine: `on_hosts.py SETTING...`.

Linux shares cores out between sessions, and each host has its own. Who yields gives its core to its own session alone:
so a rank that waits must sleep in the end, or it keeps the core from the one that it waits for.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3]))  # for `benchmarks`

from benchmarks.harness.hosts import hosts
from benchmarks.harness.namespaces import enter_namespaces

SECONDS = 200.0  # what takes longer hangs

if __name__ == "__main__":
    enter_namespaces()
    with hosts("1gbit") as made:
        made.launch(["-m", "hpctrain.train", *sys.argv[1:]], ranks_per_host=2, seconds=SECONDS)
