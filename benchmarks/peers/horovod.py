"""Builds Horovod for the torch and the Open MPI of an environment. It has no wheel."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

VERSION = "0.28.1"
OPTIONS = ("WITH_MPI", "WITH_PYTORCH", "WITHOUT_GLOO", "WITHOUT_TENSORFLOW", "WITHOUT_MXNET")
# Files of its source, with what is replaced in them.
EDITS = (
    ("CMakeLists.txt", "CXX_STANDARD 14", "CXX_STANDARD 17"),  # torch's headers need it
    ("horovod/torch/CMakeLists.txt", "CXX_STANDARD 14", "CXX_STANDARD 17"),
    ("setup.py", "'RelWithDebInfo'", "'Release'"),
)


def build_horovod(python: Path) -> None:
    """Needs CMake and a C++ compiler, and takes about ten minutes."""
    environment = os.environ | {f"HOROVOD_{option}": "1" for option in OPTIONS}
    environment["PATH"] = f"{python.parent}{os.pathsep}{environment['PATH']}"  # for its mpicxx
    environment["MAKEFLAGS"] = f"-j{os.cpu_count()}"
    pip = [str(python), "-m", "pip"]
    with tempfile.TemporaryDirectory() as folder:
        download = ["download", "--no-deps", "--no-build-isolation", "--dest", folder, f"horovod=={VERSION}"]
        subprocess.run([*pip, *download], env=environment, check=True)
        source = Path(folder) / f"horovod-{VERSION}"
        # The tarfile of Debian's Python 3.11.2 has no filter that keeps files inside the folder.
        subprocess.run(["tar", "xf", f"{source}.tar.gz"], cwd=folder, check=True)
        for name, old, new in EDITS:
            (source / name).write_text((source / name).read_text().replace(old, new))
        subprocess.run([*pip, "install", "--no-build-isolation", str(source)], env=environment, check=True)
