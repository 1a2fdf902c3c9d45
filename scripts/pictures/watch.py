"""The screen of `hpctrain watch` in the middle of a real run."""

import re
import subprocess
import time
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.style import Style

from hpctrain.run_dir.run_dir import RunDir
from hpctrain.watch.rich_screen import lines
from hpctrain.watch.snapshot import RunSnapshot, Watcher
from scripts.pictures.runs import command, folder_with_job
from scripts.pictures.svg import BLUE, GREEN, INK, ORANGE, QUIET, RED, Svg

COLUMNS = 90
ROWS = 26
CELL_WIDTH = 8
CELL_HEIGHT = 17
MARGIN = 15
RUN = Path("runs/digits")
# the palette of a light terminal
COLOURS = {
    "cyan": BLUE,
    "blue": BLUE,
    "yellow": RED,
    "dark_orange": ORANGE,
    "green": GREEN,
    "magenta": "#CC79A7",
    "bright_black": QUIET,
}


def draw() -> bytes:
    with folder_with_job("digits_cnn"):
        snapshot = _look_at_a_run()
    # The picture must not name the machine that drew it.
    snapshot = replace(snapshot, ranks=[replace(rank, host="node01") for rank in snapshot.ranks])
    screen = lines(snapshot, COLUMNS, ROWS)
    font = "DejaVu Sans Mono, Menlo, Consolas, monospace"
    svg = Svg("The screen of hpctrain watch", CELL_HEIGHT * len(screen) + 2 * MARGIN, font)
    console = Console()
    for row, line in enumerate(screen):
        column = 0
        for text, style, _ in line.render(console):
            _write(svg, column, row, text, style or console.get_style(line.style))
            column += len(text)
    return svg.finish()


def _write(svg: Svg, column: int, row: int, text: str, style: Style) -> None:
    """Place each character in its cell. With Rich's own export, the axes bend: braille has another width."""
    colour = COLOURS.get(style.color.name, INK) if style.color else INK
    left = MARGIN + CELL_WIDTH * column
    top = MARGIN + CELL_HEIGHT * row
    if set(text) == {"█"}:  # as characters, they would have seams
        svg.box(left, top + 2, CELL_WIDTH * len(text), CELL_HEIGHT - 4, colour)
        return
    for words in re.finditer(r"[^ \u2800]+( [^ \u2800]+)*", text):  # SVG would merge several spaces
        centres = " ".join(str(left + CELL_WIDTH * index + CELL_WIDTH // 2) for index in range(*words.span()))
        weight = {"font_weight": "bold"} if style.bold else {}
        svg.add("text", words[0], x=centres, y=top + 13, fill=colour, **weight)


def _look_at_a_run() -> RunSnapshot:
    """The run after half of its steps. It then goes on to its end."""
    line = f"train digits_cnn.toml run.local_ranks=2 run.dir={RUN} training.epochs=60 optimizer.lr=0.0005"
    with subprocess.Popen(command(line), stdout=subprocess.DEVNULL) as training:
        watcher = Watcher(RunDir(RUN))
        while training.poll() is None:
            time.sleep(0.3)
            snapshot = watcher.look()
            if snapshot.status == "running" and snapshot.step > snapshot.info.total_steps / 2:
                return snapshot
    raise RuntimeError(f"the run ended with code {training.returncode} before it was seen in its second half")
