"""The releases whose interfaces and runs tests/releases/ keeps."""

import atexit
import shutil
import tempfile
from functools import cache
from pathlib import Path

RELEASES = Path(__file__).parents[1] / "releases"
IN_ORDER = (
    "3835b1a",
    "ef529ebf",
    "161c021c",
    "bd6942ca",
    "54b92e8f",
    "176fc6ff",
    "2f1b8018",
    "5b276a6c",
    "95a82a29",
    "6321c297",
)


def archive_of(release, name="runs"):
    return RELEASES / release / f"{name}.zip"


@cache
def stored_runs(release, name="runs"):
    """The unpacked archive, with project/ and continued/. The tests of a process share it: copy what you change."""
    folder = tempfile.mkdtemp(prefix=f"runs-of-{release}-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    shutil.unpack_archive(archive_of(release, name), folder)
    return Path(folder)
