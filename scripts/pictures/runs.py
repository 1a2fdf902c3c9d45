"""Real commands of hpctrain, in a folder that is removed afterwards."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from tempfile import TemporaryDirectory


def command(line: str) -> list[str]:
    return [sys.executable, "-m", "hpctrain", *line.split()]


def hpctrain(line: str) -> None:
    subprocess.run(command(line), check=True)


@contextmanager
def folder_with_job(name: str) -> Iterator[None]:
    """Work in a new folder with this packaged job, so that all paths in a picture can be relative."""
    with TemporaryDirectory() as folder, chdir(folder):
        hpctrain(f"new job {name}")
        yield
