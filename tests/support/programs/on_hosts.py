"""Python on hosts that share the cores of this machine: `on_hosts.py HOSTS RANKS_PER_HOST SECONDS ARGUMENT...`.

Linux shares cores out between sessions, and each host has its own. Who yields gives its core to its own session alone:
so a rank that waits must sleep in the end, or it keeps the core from the one that it waits for.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))  # for `benchmarks`, before an installed package of that name

from benchmarks.harness.hosts import hosts
from benchmarks.harness.namespaces import enter_namespaces

if __name__ == "__main__":
    enter_namespaces()
    num_hosts, ranks_per_host, seconds = map(int, sys.argv[1:4])
    with hosts("1gbit", num_hosts) as made:
        made.launch(sys.argv[4:], ranks_per_host, seconds)
