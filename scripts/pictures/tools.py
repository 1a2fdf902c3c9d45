"""The time of whole jobs under hpctrain, five other tools and two tuned scripts, from the kept results."""

from benchmarks.harness.page import digits
from benchmarks.harness.result_files import KEPT
from benchmarks.harness.samples import read_samples
from benchmarks.harness.summary import summarise
from benchmarks.trainers.__main__ import CONTENDERS, TUNED
from scripts.make_performance import NAMES, OF_TOOLS
from scripts.pictures.svg import BLUE, INK, ORANGE, QUIET, WIDTH, Svg, tint

LEFT, TOP, ROW = 118, 50, 22
ROOM_FOR_FIGURE = 58


def draw() -> bytes:
    svg = Svg("Seconds from launch to exit, for three jobs under each tool", TOP + ROW * len(CONTENDERS) + 8)
    svg.label(8, 18, "From launch to exit, median; shorter is better", fill=QUIET)
    for number, tool in enumerate(CONTENDERS):
        name = NAMES.get(tool, tool)
        label = f"{name}, tuned" if tool in TUNED else name
        weight = "bold" if tool == "hpctrain" else "normal"
        svg.text(LEFT - 8, TOP + ROW * number + 13, label, text_anchor="end", font_weight=weight)

    panel = (WIDTH - LEFT) / len(OF_TOOLS)
    for place, result in enumerate(OF_TOOLS):
        rows = [
            row for row in summarise(read_samples(KEPT / f"{result}.jsonl"), {}, ()) if row.case["measured"] == "job"
        ]
        seconds = {row.contender: row.value.median for row in rows}
        job, x = str(rows[0].case["job"]), LEFT + place * panel
        svg.label(x, TOP - 8, NAMES.get(job, job), font_weight="bold")
        for number, tool in enumerate(CONTENDERS):
            y, length = TOP + ROW * number, (panel - ROOM_FOR_FIGURE) * seconds[tool] / max(seconds.values())
            svg.box(x, y, length, ROW - 5, _colour(tool))
            svg.label(x + length + 5, y + 13, f"{digits(seconds[tool])} s")
    return svg.finish()


def _colour(tool: str) -> str:
    if tool == "hpctrain":
        return BLUE
    return ORANGE if tool in TUNED else tint(INK, 0.65)
