"""A step of each pipeline schedule, as the product simulates it."""

from hpctrain.base.formatting import percent
from hpctrain.layout.schedules.instructions import Backward, BackwardInput, BackwardWeight, Forward
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.simulate import Simulation, Timeline, Times
from scripts.pictures.svg import QUIET, Svg, tint

STAGES = 4
MICRO_BATCHES = 8
LEFT = 60
ROW = 19
PANEL = 110
# The hues of a run's pipeline.png. The green is dark, so that a colour-blind reader can tell it from the red.
KINDS = {
    Forward: ("forward", "#64A1CE"),
    Backward: ("backward", "#EBA55B"),
    BackwardInput: ("input gradient", "#CC7468"),
    BackwardWeight: ("weight gradient", "#004D38"),
}


def timeline_of(name: str) -> Timeline:
    """As in the manual's table: equal stages, instant messages, and the same time for forward and each gradient."""
    schedule = lower(SCHEDULES[name](STAGES, MICRO_BATCHES, 0), window=MICRO_BATCHES)
    chunks = len(schedule.placement.chunks_of(0))
    seconds = [1 / chunks] * (STAGES * chunks)
    return Simulation(schedule).run(Times(seconds, seconds, seconds, message=[0.0] * len(seconds)))


def draw() -> bytes:
    timelines = {name: timeline_of(name) for name in SCHEDULES}
    bottom = PANEL * len(timelines)
    svg = Svg(f"Pipeline schedules for {STAGES} stages and {MICRO_BATCHES} micro-batches", bottom + 68)
    scale = 680 / max(timeline.makespan for timeline in timelines.values())
    for number, (name, timeline) in enumerate(timelines.items()):
        top = 30 + PANEL * number
        svg.label(LEFT, top - 7, name, font_family="monospace", font_weight="bold", font_size=14)
        end = LEFT + scale * timeline.makespan
        svg.text(end, top - 7, f"{percent(timeline.bubble)} idle", text_anchor="end")
        svg.box(LEFT - 1.5, top - 1.5, round(end) - LEFT + 2, ROW * STAGES + 2, "none", stroke=QUIET)
        for stage, intervals in enumerate(timeline.stages):
            y = top + ROW * stage
            svg.label(10, y + 13, f"stage {stage}", fill=QUIET, font_size=12)
            for instruction, begin, finish in intervals:
                _, colour = KINDS[type(instruction)]
                is_dark = isinstance(instruction, BackwardWeight)
                if instruction.chunk >= STAGES:
                    colour = tint(colour, 0.3 if is_dark else 0.5)
                x = round(LEFT + scale * begin)
                width = round(LEFT + scale * finish) - x - 1
                svg.add("path", d=f"M{x} {y}h{width}v{ROW - 1}H{x}", fill=colour)
                ink = {"fill": "white"} if is_dark else {}
                svg.text(x + width / 2, y + 14, str(instruction.micro_batch), **ink)
    legend = [*KINDS.values(), ("idle", "white")]
    for x, (name, colour) in zip((60, 155, 262, 394, 536), legend, strict=True):
        svg.box(x, bottom + 14, 14, 14, colour, stroke=QUIET)
        svg.label(x + 20, bottom + 26, name)
    svg.label(660, bottom + 26, "time", fill=QUIET)
    svg.arrow((692, bottom + 22), (735, bottom + 22), QUIET)
    svg.label(LEFT, bottom + 52, "Numbers are micro-batches. Lighter boxes are a stage's second chunk.", fill=QUIET)
    return svg.finish()
