"""The outputs of a model in an evaluation, whole and once for each sample, on any mesh."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from hpctrain.data.order import Indices


@dataclass(frozen=True)
class SampleOutputs:
    """What the model has computed for some samples. Exactly one rank has each sample.

    Attributes:
        ids: (n,), their numbers in the data set.
        outputs: with all classes and rows, in at least 32 bits. An array of NumPy for data of the section `data`; for a
            task, what its `loss` gets.
        targets: an array of NumPy as in `Batch`; for a task, its batch.
    """

    ids: Indices
    outputs: Any
    targets: Any
