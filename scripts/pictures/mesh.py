"""Eight ranks on three axes, numbered as in a job with the default `parallel.order`."""

from hpctrain.job.sections.parallel import Parallel
from hpctrain.layout.mesh import Mesh
from scripts.pictures.svg import BLUE, FAINT, GREEN, QUIET, RED, Point, Svg

BOX_WIDTH = 120
BOX_HEIGHT = 62
HALF = ("first", "second")
# For each axis: what the ranks of a group have in common, and what they exchange.
AXES = {
    "data": ("the same weights,\nfor different samples", "gradients,\nonce in a step"),
    "pipeline": ("the same samples,\nin different layers", "activations and their gradients,\nfor each micro-batch"),
    "tensor": ("the same samples and layers,\nwith half of the weights each", "activations,\nin every layer"),
}


def draw() -> bytes:
    settings = Parallel(data=2, pipeline=2, tensor=2)
    mesh = Mesh.fit(8, settings.degrees, settings.full_order)
    svg = Svg("8 ranks as data 2 x pipeline 2 x tensor 2", 496)
    for index, half in enumerate(HALF):
        svg.box(112 + 320 * index, 12, 304, 304, FAINT, rx=8)
        svg.text(264 + 320 * index, 34, f"replica {index}: {half} half of each batch", font_weight="bold")
        svg.label(14, 106 + 120 * index, f"stage {index}", font_weight="bold")
        svg.label(14, 122 + 120 * index, f"{half} half\nof the layers", fill=QUIET)
    for axis in AXES:
        for first, second in mesh.groups(axis):
            _connect(svg, axis, _centre(mesh, first), _centre(mesh, second), mesh.coordinates(first))
    for rank in range(mesh.size):
        x, y = _centre(mesh, rank)
        svg.box(x - BOX_WIDTH / 2, y - BOX_HEIGHT / 2, BOX_WIDTH, BOX_HEIGHT, "white", stroke=QUIET, rx=6)
        svg.text(x, y - 10, f"rank {rank}", font_size=16, font_weight="bold")
        svg.text(x, y + 7, f"{HALF[mesh.coordinates(rank)['tensor']]} half\nof each layer", fill=QUIET)
    _legend(svg, mesh)
    return svg.finish()


def _centre(mesh: Mesh, rank: int) -> Point:
    place = mesh.coordinates(rank)
    return 186 + 320 * place["data"] + 156 * place["tensor"], 116 + 120 * place["pipeline"]


def _connect(svg: Svg, axis: str, start: Point, end: Point, place: dict[str, int]) -> None:
    points = [start, end]
    if axis == "data":  # around the rank that lies between them
        y = start[1] + (1 if place["pipeline"] else -1) * (48 + 14 * place["tensor"])
        points = [start, (start[0], y), (end[0], y), end]
    _link(svg, axis, points)


def _link(svg: Svg, axis: str, points: list[Point]) -> None:
    """Each axis has its own kind of line as well as its colour."""
    if axis == "data":
        svg.line(points, BLUE, 2.5, stroke_dasharray="7 4")
    elif axis == "pipeline":
        svg.line(points, RED, 2.5)
    else:
        svg.line(points, GREEN, 9)


def _legend(svg: Svg, mesh: Mesh) -> None:
    columns = {"axis": 62, "groups of ranks": 136, "a group has": 330, "and exchanges": 536}
    for heading, x in columns.items():
        svg.label(x, 346, heading, fill=QUIET)
    for row, (axis, meaning) in enumerate(AXES.items()):
        y = 374 + 44 * row
        svg.line([(14, y - 19), (736, y - 19)], FAINT)
        _link(svg, axis, [(14, y - 4), (52, y - 4)])
        groups = " ".join(str(list(group)) for group in mesh.groups(axis))
        for x, text in zip(columns.values(), (axis, groups, *meaning), strict=True):
            svg.label(x, y, text)
