"""The other MPIs that benchmarks compare with: `python -m benchmarks.peers` installs them, each with an environment of
its own, since mpi4py loads the MPI beside it: .peers/openmpi, .peers/mpich, .peers/impi. Up to 400 MB each.

They are wheels: nothing is compiled, and no compiler or system package is needed. `python -m benchmarks.peers horovod`
installs Horovod with micromamba, because only conda-forge has a build of it: .peers/horovod, 2 GB.
"""

from __future__ import annotations

import argparse
import subprocess
import venv

from benchmarks.harness.machine import ROOT, horovod, mpi
from benchmarks.harness.peers import HOME, MPIS, TITLES

# Versions are those of constraints.txt, which has no Intel MPI: nothing but benchmarks uses it.
PACKAGES = {"openmpi": "openmpi", "mpich": "mpich", "impi": "impi-rt==2021.18.0"}


def main() -> None:
    """Install the peers that are named, or all."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"some of {', '.join(TITLES)}; all MPIs if left out")
    names = parser.parse_args().names or list(MPIS)
    if unknown := set(names) - set(TITLES):
        parser.error(f"no peer {', '.join(sorted(unknown))}: use some of {', '.join(TITLES)}")
    for name in names:
        _install(name)


def _install(name: str) -> None:
    folder = HOME / name
    python = folder / "bin" / "python"
    pip = [str(python), "-m", "pip", "install"]
    if name == "horovod":
        subprocess.run(
            ["micromamba", "create", "-y", "-p", folder, "-c", "conda-forge", "horovod", "pytorch"], check=True
        )
        # Replaces MPICH, which has the same interface, but whose waiting ranks never leave their core to others.
        subprocess.run([*pip, PACKAGES["impi"]], check=True)
    else:
        venv.create(folder, with_pip=True, clear=True)
        subprocess.run([*pip, "-c", str(ROOT / "constraints.txt"), "mpi4py", "numpy", PACKAGES[name]], check=True)
    (HOME / ".gitignore").write_text("*\n")
    print(f"installed: {horovod(python) if name == 'horovod' else mpi(python)}, in {folder}")


if __name__ == "__main__":
    main()
