"""Where the other MPIs and trainers are, which `python -m benchmarks.peers` installs."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Collection, Mapping
from pathlib import Path

from benchmarks.harness.machine import ROOT

HOME = ROOT / ".peers"

MPIS = {"openmpi": "Open MPI", "mpich": "MPICH", "impi": "Intel MPI"}
TRAINERS = {
    "ddp": "DDP",
    "lightning": "Lightning",
    "accelerate": "Accelerate",
    "deepspeed": "DeepSpeed",
    "horovod": "Horovod",
}
TITLES = MPIS | TRAINERS | {"hpctrain": "hpctrain's own environment"}


def add_option(parser: argparse.ArgumentParser) -> None:
    """The option --peer, for `pythons`."""
    parser.add_argument(
        "--peer",
        action="append",
        type=_peer,
        default=[],
        metavar="NAME=VENV",
        help=f"where {', '.join(TITLES)} is installed, where that is not .peers/NAME; may be given several times",
    )


def pythons(wanted: Collection[str], given: Collection[tuple[str, Path]]) -> Mapping[str, Path]:
    """Name of a peer -> its Python, of those wanted that are installed. `given` are the values of --peer."""
    folders = {name: HOME / name for name in TITLES if name in wanted}
    folders |= {name: folder for name, folder in given if name in wanted}
    found = {name: folder / "bin" / "python" for name, folder in folders.items()}
    missing = [TITLES[name] for name, python in found.items() if not python.exists()]
    if missing:
        print(f"without {', '.join(missing)}: python -m benchmarks.peers installs what is missing", file=sys.stderr)
    return {name: python for name, python in found.items() if python.exists()}


def _peer(text: str) -> tuple[str, Path]:
    name, _, folder = text.partition("=")
    if name not in TITLES or not (Path(folder) / "bin" / "python").exists():
        raise argparse.ArgumentTypeError(f'"{text}": write one of {", ".join(TITLES)}, "=", and a venv')
    return name, Path(folder)
