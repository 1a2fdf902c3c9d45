"""What the campaign needs, so that it can say so at once and not after an hour."""

from __future__ import annotations

import os
import shutil
from importlib.util import find_spec

from benchmarks.harness import delay
from benchmarks.harness.namespaces import PROGRAMS
from benchmarks.harness.peers import TITLES, pythons

PEER_PACKAGES = ("lightning", "opacus", "trl")


def missing() -> list[str]:
    """Each thing that is lacking, with how to get it."""
    lacking = []
    if os.geteuid() != 0:
        lacking.append("root, to make hosts out of network namespaces")
    if programs := [name for name in PROGRAMS if not shutil.which(name)]:
        lacking.append(f"{', '.join(programs)}: install iproute2 and util-linux")
    if programs := [name for name in delay.PROGRAMS if not shutil.which(name)]:
        lacking.append(f"{', '.join(programs)}: install vde-switch, vde-wirefilter and iputils-ping")
    if packages := [name for name in PEER_PACKAGES if not find_spec(name)]:
        lacking.append(f"{', '.join(packages)}, which `make campaign` installs")
    # Without them all_reduce and trainers would compare with a slower peer.
    if len(pythons(TITLES, ())) < len(TITLES):
        lacking.append("the other MPIs and trainers, which `make campaign` installs")
    return lacking
