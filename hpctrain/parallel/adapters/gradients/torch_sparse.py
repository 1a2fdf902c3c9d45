"""Sparse gradients become dense in the buckets. They stay so, because Adam and clipping need dense ones."""

from __future__ import annotations

import sys
from functools import cache

import torch

from hpctrain.base.notes import OPEN_RUNS, named_note
from hpctrain.base.printable import say
from hpctrain.launch.environment import detect_launcher

_NOTE = (
    "sparse gradients become dense when ranks average them. So an optimizer takes its rule for dense gradients, if it "
    "has another one for sparse ones, as a row-wise Adagrad does, and it updates the whole table in each step"
)


def densified(gradient: torch.Tensor) -> torch.Tensor:
    """The gradient itself, unless it is sparse."""
    if not gradient.is_sparse:
        return gradient
    _note_once()
    return gradient.to_dense()


@cache
def _note_once() -> None:
    """As a warning of Python, it would end a program under `-W error`."""
    if not detect_launcher().rank and (not OPEN_RUNS or OPEN_RUNS[-1](named_note("sparse-gradients", _NOTE))):
        say(f"hpctrain: {_NOTE}", file=sys.stderr)
