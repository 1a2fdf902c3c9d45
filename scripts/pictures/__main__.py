"""`python -m scripts.pictures [NAME ...]`: draw the pictures in docs/images; all of them without a name."""

import sys
from functools import partial
from pathlib import Path

from scripts.pictures import IMAGES, fields, life_of_a_run, mesh, reports, ring, schedules, shards, tools, watch

# These are the same on every machine, so a test compares them with the files.
DIAGRAMS = {
    "mesh.svg": mesh.draw,
    "ring.svg": ring.draw,
    "shards.svg": shards.draw,
    "schedules.svg": schedules.draw,
    "life_of_a_run.svg": life_of_a_run.draw,
    "tools.svg": tools.draw,
}
# These train on two ranks, and show times: draw them on an idle machine.
VIEWS = {"watch.svg": watch.draw, "study.png": reports.study, "comparison.png": reports.comparison}
VIEWS |= {file: partial(fields.draw, file) for file in fields.FILES}


def main(names: list[str]) -> None:
    pictures = DIAGRAMS | VIEWS
    files = {Path(file).stem: file for file in pictures}
    if unknown := [name for name in names if name not in files]:
        sys.exit(f"there is no picture {', '.join(unknown)}: choose from {', '.join(files)}")
    for name in names or files:
        file = files[name]
        size = (IMAGES / file).write_bytes(pictures[file]())
        print(f"docs/images/{file}: {size / 1000:.0f} kB")


if __name__ == "__main__":
    main(sys.argv[1:])
