"""The releases whose interfaces and runs tests/releases/ keeps."""

from pathlib import Path

RELEASES = Path(__file__).parents[1] / "releases"
IN_ORDER = ("3835b1a", "ef529ebf", "161c021c", "bd6942ca", "54b92e8f", "176fc6ff", "2f1b8018", "5b276a6c")
