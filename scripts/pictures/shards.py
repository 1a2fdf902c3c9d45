"""What each of four ranks holds with each value of `parallel.shard`, by the memory model of `hpctrain plan`."""

from hpctrain.costs.links import Links
from hpctrain.costs.mesh_step import Memory, MeshStep
from hpctrain.costs.strategy import Strategy
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.schedules.cut import BlockCost
from hpctrain.layout.schedules.kinds import SCHEDULES
from scripts.pictures.svg import BLUE, FAINT, GREEN, ORANGE, QUIET, Svg

RANKS = 4
BAR = 120
ROW = 78
PIXELS_PER_BYTE = 3.5
# For each field of Memory: its name in the legend, and its colour.
PARTS = {"weights": ("weights", BLUE), "gradients": ("gradients", ORANGE), "optimizer": ("optimizer state", GREEN)}


def memory(shard: str) -> Memory:
    """The bytes of a rank for one weight, with Adam in float32. Ranks on one node would share some of them."""
    step = MeshStep(
        mesh=Mesh({"data": RANKS, "pipeline": 1, "tensor": 1}),
        ranks_per_node=1,
        schedule=SCHEDULES["1f1b"](1, 1, 0),
        chunks=[range(1)],
        costs=[BlockCost(forward=1, backward_input=1, backward_weight=1, weight_bytes=4, optimizer_bytes=8)],
        strategy=Strategy("all_reduce", shard=shard),
        shares_memory=False,
        links=Links(),
    )
    return step.memory(stage=0)


def draw() -> bytes:
    svg = Svg("What each of 4 ranks holds, for each value of parallel.shard", 410)
    whole = memory("none")
    svg.label(14, 28, "parallel.shard", font_weight="bold")
    svg.text(700, 20, "bytes per\nweight", font_weight="bold")
    for rank in range(RANKS):
        svg.text(124 + 134 * rank + BAR / 2, 28, f"rank {rank}", font_weight="bold")
    for row, shard in enumerate(("none", "optimizer", "gradients", "parameters")):
        held = memory(shard)
        y = 44 + ROW * row
        svg.label(14, y + 34, shard, font_family="monospace", font_size=14)
        svg.text(700, y + 35, f"{held.total:g}", font_size=16)
        for part, (_, colour) in PARTS.items():
            height = PIXELS_PER_BYTE * getattr(whole, part)
            width = BAR * getattr(held, part) / getattr(whole, part)
            for rank in range(RANKS):
                x = 124 + 134 * rank
                svg.box(x, y, BAR, height, FAINT)
                svg.box(x + rank * width % BAR, y, width, height, colour)
            y += height + 2
    legend = [(f"{name}: {getattr(whole, part):g} bytes", colour) for part, (name, colour) in PARTS.items()]
    for x, (words, colour) in zip((14, 164, 324, 514), [*legend, ("held by other ranks only", FAINT)], strict=True):
        svg.box(x, 357, 14, 14, colour)
        svg.label(x + 20, 369, words)
    note = "Adam in float32, one rank on each node. Activations and a few buckets come on top."
    svg.label(14, 394, note, fill=QUIET)
    return svg.finish()
