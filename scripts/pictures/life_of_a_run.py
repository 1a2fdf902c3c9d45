"""A sketch of a run under Slurm, as docs/slurm.md and docs/failures.md describe it: its step over time."""

from scripts.pictures.svg import BLUE, FAINT, GREEN, INK, ORANGE, QUIET, RED, Point, Svg, tint

BASE = 330  # the y of step 0
SLOPE = 0.52
# the x of each event
SUBMIT, START, KILL, RESTART, SIGNAL, REQUEUE, LIMIT, SECOND_START, END = 50, 110, 272, 296, 440, 452, 476, 540, 716


def draw() -> bytes:
    svg = Svg("The life of a run, from submit to its end", 400)
    _slurm(svg)
    svg.arrow((SUBMIT, BASE), (736, BASE), QUIET)
    svg.arrow((SUBMIT, BASE), (SUBMIT, 78), QUIET)
    svg.text(724, BASE + 20, "time", fill=QUIET)
    svg.text(26, 88, "step", fill=QUIET)

    # Three launches of the ranks. Each begins at the height of the save that it loads.
    first = _training(svg, (START + 10, BASE), KILL, snapshots=[150, 180, 240], checkpoints=[210])
    second = _training(svg, (RESTART, first[240]), SIGNAL, snapshots=[326, 356, 416], checkpoints=[386, SIGNAL])
    third = _training(svg, (SECOND_START + 10, second[SIGNAL]), END, snapshots=[580, 610, 670], checkpoints=[640, END])
    svg.line([(246, first[240]), (RESTART, first[240])], QUIET, stroke_dasharray="3 3")
    svg.line([(SIGNAL + 8, second[SIGNAL]), (SECOND_START + 10, second[SIGNAL])], QUIET, stroke_dasharray="3 3")
    svg.add("path", d=f"M{KILL - 6} {first[KILL] - 6:g}l12 12m0 -12l-12 12", stroke=RED, stroke_width=3)

    _note(svg, (SUBMIT + 4, BASE - 4), (62, 234), "hpctrain submit", "checks the job\nand queues it")
    _note(svg, (KILL - 4, first[KILL] - 10), (176, 190), "a rank is killed", "the steps since the\nsnapshot are lost")
    _note(svg, (RESTART + 3, first[240] + 4), (300, 296), "the supervisor restarts", "from the newest save")
    _note(
        svg,
        (SIGNAL - 5, second[SIGNAL] - 9),
        (292, 100),
        "120 s before the limit",
        "Slurm signals, the ranks\nsave, and the batch script\nrequeues the job",
    )
    _note(
        svg,
        (SECOND_START + 12, second[SIGNAL] + 4),
        (552, 236),
        "the run resumes",
        "from that checkpoint;\nno step is lost",
    )
    _note(svg, (END - 9, third[END] - 4), (598, 90), "completed", "exit code 0")

    _snapshot(svg, SUBMIT + 6, 378)
    svg.label(SUBMIT + 18, 382, "snapshot, in the memory of the nodes")
    _checkpoint(svg, 320, 378)
    svg.label(334, 382, "checkpoint, on disk")
    svg.text(736, 382, "not to scale", text_anchor="end", fill=QUIET)
    return svg.finish()


def _slurm(svg: Svg) -> None:
    """The states of the job."""
    running = tint(BLUE, 0.75)
    states = [
        (SUBMIT, START, "queue", FAINT),
        (START, REQUEUE, "the job runs", running),
        (REQUEUE, SECOND_START, "queue", FAINT),
        (SECOND_START, END + 8, "the same job runs again", running),
    ]
    svg.text(26, 39, "Slurm", fill=QUIET)
    for begin, end, words, colour in states:
        svg.box(begin, 20, end - begin - 2, 28, colour)
        svg.text((begin + end) / 2, 39, words)
    svg.line([(LIMIT, 52), (LIMIT, BASE)], RED, 1, stroke_dasharray="6 4")
    svg.text(LIMIT, BASE + 20, "time limit", fill=RED)


def _training(svg: Svg, start: Point, end: int, snapshots: list[int], checkpoints: list[int]) -> dict[int, float]:
    """Draw the steps of a launch with its saves; return the y at each x of these, and at its end."""
    heights = {x: start[1] - SLOPE * (x - start[0]) for x in [*snapshots, *checkpoints, end]}
    svg.line([start, (end, heights[end])], BLUE, 3)
    for x in snapshots:
        _snapshot(svg, x, heights[x])
    for x in checkpoints:
        _checkpoint(svg, x, heights[x])
    return heights


def _snapshot(svg: Svg, x: float, y: float) -> None:
    svg.add("circle", cx=x, cy=y, r=4.5, fill=ORANGE, stroke=INK)


def _checkpoint(svg: Svg, x: float, y: float) -> None:
    svg.box(x - 6, y - 6, 12, 12, GREEN, stroke=INK)


def _note(svg: Svg, event: Point, place: Point, title: str, text: str) -> None:
    """Words at `place`, with a line to the event from their nearest edge."""
    x, y = place
    svg.label(x, y, title, font_weight="bold")
    svg.label(x, y + 16, text)
    below = y + 16 * len(text.splitlines()) + 6
    edge = (min(max(event[0], x), x + 76), min(max(event[1], y - 14), below))
    svg.line([edge, event], QUIET, 1)
