"""Mixed precision: forward and backward in 16 bits, updates in 32 bits.

    float32 master weights  ── rounded ──>  16-bit weights  ── forward, backward ──>  16-bit gradients
           ^                                                                                 │
           └──────────── optimizer <── float32, divided by the loss scale <── mean <─────────┘

float16 has no numbers below 6e-8, so small gradients would become 0: the loss is multiplied by a scale, and gradients
are divided by it. If a gradient overflows, the step is skipped, and the scale is halved; after many successful steps it
is doubled. bfloat16 has the range of float32, and needs no scale.

Micikevicius et al., "Mixed precision training", ICLR 2018, sections 3.1 and 3.2.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.errors import CheckpointError
from hpctrain.parallel.state import StateArrays

_FIRST_SCALE = 2.0**16
_LEAST_SCALE = 1.0
_MOST_SCALE = 2.0**24
_GOOD_STEPS = 2000  # number of good steps after which the scale is doubled

_SIXTEEN_BITS = {"full": "", "bf16_mixed": "bfloat16", "fp16_mixed": "float16"}


class Precision:
    """Which parts are computed in 16 bits. The same on all ranks.

    Attributes:
        sixteen_bits: the dtype of the model's weights and gradients, "bfloat16" or "float16"; "" for full precision.
        scales: whether the loss is scaled, and steps with overflows are skipped.
        loss_scale: factor for the loss.
    """

    def __init__(self, name: str = "full") -> None:
        """`name` is the setting `training.precision`."""
        self.sixteen_bits = _SIXTEEN_BITS[name]
        self.scales = self.sixteen_bits == "float16"
        self.loss_scale = _FIRST_SCALE if self.scales else 1.0
        self._num_good = 0
        self._num_skipped = 0

    def leave_scale_to_loop(self) -> None:
        """A user's loop scales the loss and skips steps itself, with torch's GradScaler."""
        self.scales, self.loss_scale = False, 1.0

    def update(self, is_finite: bool) -> float:
        """Adjust the loss scale after each step, given whether its gradients were finite.

        Returns the factor of the change.
        """
        before = self.loss_scale
        self._num_good += 1
        if not is_finite:
            self.loss_scale = max(self.loss_scale / 2, _LEAST_SCALE)
            self._num_good = 0
            self._num_skipped += 1
        elif self._num_good == _GOOD_STEPS:
            self.loss_scale = min(self.loss_scale * 2, _MOST_SCALE)
            self._num_good = 0
        return self.loss_scale / before

    def change_since(self, saved: np.ndarray | None) -> float:
        """The current loss scale divided by "loss_scale" of a `state`, (3,) float64; None means a scale of 1."""
        return self.loss_scale / (1.0 if saved is None else float(saved[0]))

    def state(self) -> StateArrays:
        """For a checkpoint; empty if the loss is not scaled."""
        if not self.scales:
            return {}
        return {"loss_scale": np.array([self.loss_scale, self._num_good, self._num_skipped])}

    def load_state(self, state: StateArrays) -> None:
        """Restore a `state`; raises CheckpointError if it does not fit."""
        if not self.scales or not state:
            return
        if set(state) != {"loss_scale"} or state["loss_scale"].shape != (3,):
            raise CheckpointError(f"the loss scale in the checkpoint is {sorted(state)}, but must be 3 numbers")
        self.loss_scale, num_good, num_skipped = state["loss_scale"].tolist()
        self._num_good, self._num_skipped = int(num_good), int(num_skipped)

    def report(self) -> dict[str, Any]:
        """Entries for the summary of a run."""
        return {"loss_scale": self.loss_scale, "steps_skipped_by_overflow": self._num_skipped} if self.scales else {}
