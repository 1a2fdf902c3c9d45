"""Run a tier of the tests. The Makefile installs what it needs, and sets the environment."""

from __future__ import annotations

import argparse
import runpy
import subprocess
import sys
from collections.abc import Sequence

from scripts.tiers.features import CORE, FEATURES, TESTS
from scripts.tiers.parts import (
    EMULATOR,
    core_parts,
    feature_parts,
    older_torch_parts,
    parts_of,
    slow_parts,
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

    has_emulator = _torch_is_for_cpus()
    parts = feature_parts(has_emulator)
    record = None
    if asked.tier == "all":
        parts = core_parts() | parts | slow_parts(has_emulator)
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
            for kind, commands in parts_of(features[name], has_emulator).items():
                parts[f"{name}-{kind}"] = commands

    # Ahead of the tests, in whose time limits it would otherwise be compiled.
    if has_emulator:
        subprocess.run([sys.executable, EMULATOR / "build.py"], check=True)
    return run_parts(parts, has_emulator, record, resume=not asked.names)


def _torch_is_for_cpus() -> bool:
    try:
        runpy.run_path(str(EMULATOR / "build.py"))["torch_folder"]()
    except ImportError:
        return False
    return True


if __name__ == "__main__":
    sys.exit(main())
