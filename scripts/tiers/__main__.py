"""Run a tier of the tests. The Makefile installs what it needs, and sets the environment."""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Sequence

from scripts.tiers.features import CORE, FEATURES, TESTS
from scripts.tiers.parts import (
    EMULATOR,
    OLDER_TORCH,
    all_parts,
    core_parts,
    feature_parts,
    older_torch_parts,
    parts_of,
    story_parts,
)
from scripts.tiers.record import Record
from scripts.tiers.runner import run_parts


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.tiers", description=__doc__)
    parser.add_argument("tier", choices=["core", "stories", "features", "older-torch", "all"])
    parser.add_argument("names", nargs="*", help="features to test whole, or parts of all to run again")
    asked = parser.parse_args(arguments)
    if asked.tier in ("core", "stories"):
        return run_parts(core_parts() if asked.tier == "core" else story_parts(), has_emulator=False)

    parts = feature_parts()
    record = None
    if asked.tier == "all":
        parts = all_parts()
        if unknown := set(asked.names) - set(parts):
            parser.error(f"there is no part {min(unknown)}. The parts: {', '.join(parts)}")
        parts = {name: parts[name] for name in asked.names or parts}
        record = Record(TESTS.parent)
    elif asked.tier == "older-torch":
        parts = older_torch_parts()
    elif asked.names:
        features = {"core": CORE, **FEATURES}
        if unknown := set(asked.names) - set(features):
            parser.error(f"there is no feature {min(unknown)}. The features: {', '.join(sorted(features))}")
        parts = {}
        for name in asked.names:
            for kind, commands in parts_of(features[name]).items():
                parts[f"{name}-{kind}"] = commands

    return run_parts(parts, _build_emulator(), record, resume=not asked.names)


def _build_emulator() -> bool:
    """Compile it ahead of the tests, in whose time limits that would otherwise fall. Returns whether it can be used."""
    if any(OLDER_TORCH.glob("lib/*/site-packages/torch/lib/libtorch_cuda.so")):
        return False
    subprocess.run([OLDER_TORCH / "bin" / "python", EMULATOR / "build.py"], check=True)
    return True


if __name__ == "__main__":
    sys.exit(main())
