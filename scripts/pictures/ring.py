"""Ring all-reduce on four ranks: the blocks of each rank after each step."""

from collections.abc import Iterator

from hpctrain.layout.partners import passing
from scripts.pictures.svg import BLUE, FAINT, INK, QUIET, RED, Svg, tint

RANKS = 4
COLUMN = 74
ROW = 21
CELL = 50

State = list[list[set[int]]]
"""For each rank and block, the ranks whose numbers have been summed in it."""


def steps() -> Iterator[tuple[State, list[int]]]:
    """The state at the start and after each step, with the block that each rank has just sent."""
    state = [[{rank} for _ in range(RANKS)] for rank in range(RANKS)]
    yield state, []
    # The reduce-scatter begins with the block before a rank's own, and the all-gather with its own.
    for offset in (-1, 0):
        for step in range(RANKS - 1):
            sent = [passing(rank + offset, RANKS)[step] for rank in range(RANKS)]
            before = state
            state = [list(blocks) for blocks in before]
            for rank, block in enumerate(sent):
                state[(rank + 1) % RANKS][block] = before[rank][block] | before[(rank + 1) % RANKS][block]
            yield state, sent


def draw() -> bytes:
    svg = Svg("Ring all-reduce on 4 ranks", 566)
    states = list(steps())
    for x, title, rule in [(70, "Reduce-scatter", "adds"), (438, "All-gather", "keeps")]:
        svg.text(x + 136, 26, title, font_size=16, font_weight="bold")
        svg.text(x + 136, 45, f"each rank sends a block to the next, which {rule} it", fill=QUIET)
        for rank in range(RANKS):
            svg.text(x + COLUMN * rank + CELL / 2, 70, f"rank {rank}", font_weight="bold")
    for row in range(RANKS):
        y = 98 + 112 * row
        _panel(svg, 70, y, f"step {row}" if row else "start", *states[row])
        state, sent = states[RANKS - 1 + row]
        if row:
            _panel(svg, 438, y, f"step {RANKS - 1 + row}", state, sent)
        else:
            _panel(svg, 438, y, f"after step {RANKS - 1}", state, [])
    note = "1+2: the sum of the numbers of ranks 1 and 2.  Arrows: the messages of that step; rank 3 sends to rank 0."
    svg.label(12, 554, note, fill=QUIET)
    return svg.finish()


def _panel(svg: Svg, left: int, top: int, title: str, state: State, sent: list[int]) -> None:
    svg.label(left - 58, top - 7, title, font_weight="bold")
    for block in range(RANKS):
        y = top + ROW * block
        svg.label(left - 58, y + 14, f"block {block}", fill=QUIET, font_size=11)
        for rank in range(RANKS):
            x = left + COLUMN * rank
            summed = state[rank][block]
            if len(summed) == RANKS:
                svg.box(x, y, CELL, ROW - 2, BLUE)
                svg.text(x + CELL / 2, y + 14, "total", fill="white")
            else:
                svg.box(x, y, CELL, ROW - 2, FAINT if len(summed) == 1 else tint(BLUE, 1.2 - 0.2 * len(summed)))
                svg.text(x + CELL / 2, y + 14, "+".join(map(str, sorted(summed))), fill=INK)
    for rank, block in enumerate(sent):
        x = left + COLUMN * rank + CELL
        y = top + ROW * block + 9.5
        svg.arrow((x + 1, y), (x + COLUMN - CELL - 5, y), RED, 2)
        if rank == RANKS - 1:  # the same message, as it arrives on the other side
            svg.arrow((left - 17, y), (left - 5, y), RED, 2)
