"""The baselines are installed with constraints.txt, so pip refuses a second version of what that file pins."""

from benchmarks.harness.machine import ROOT
from benchmarks.peers.__main__ import DEEPSPEED, PACKAGES


def test_no_package_is_pinned_twice():
    requirements = " ".join([*PACKAGES.values(), DEEPSPEED]).split()
    pinned_here = {requirement.partition("==")[0] for requirement in requirements if "==" in requirement}
    constrained = {line.partition("==")[0] for line in (ROOT / "constraints.txt").read_text().splitlines()}
    assert pinned_here
    assert not pinned_here & constrained
