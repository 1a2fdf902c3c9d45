"""The small collectives of a step between nodes.

tests/parallel/run/test_step_collectives.py counts them, and `make_performance.py` writes them into the manual.
"""

from __future__ import annotations

KINDS = ("built-in model", "task or `model.factory`", "loop with `forward_backward`")

# By the setting of `parallel`, a count for each kind.
COUNTS: dict[str, tuple[int, int, int]] = {
    "": (1, 1, 3),
    "shard=optimizer": (2, 3, 6),
    "shard=parameters": (3, 4, 7),
    "tensor=2": (1, 6, 10),
    "pipeline=2": (1, 2, 8),
}


def table() -> str:
    """As Markdown."""
    rows = [[f"`{setting}`" if setting else "plain replicas", *map(str, counts)] for setting, counts in COUNTS.items()]
    lines = [["mesh", *KINDS], ["---"] * (1 + len(KINDS)), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
