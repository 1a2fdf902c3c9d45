"""The weights of an unchanged script before its first update. They show which of its own saves it has loaded."""

from __future__ import annotations

from typing import Any

FIRST_WEIGHTS: list[dict[str, list[float]]] = []
"""Gets one entry, with the names of `RecordedStep.arrays`."""


def watch_first_update() -> None:
    """When torch is imported. The run may be opened only after that update."""
    from hpctrain.torch_support import patches

    patches.count_steps(_before_update, lambda _: None)


def _before_update(optimizer: Any) -> None:
    if FIRST_WEIGHTS:
        return
    from hpctrain.services.recording.state_probe import StateProbe
    from hpctrain.torch_support.torch_rank_parts import parts_of_rank

    probe = StateProbe()
    probe.add_tree("model", parts_of_rank(optimizer))
    FIRST_WEIGHTS.append(probe.arrays)
