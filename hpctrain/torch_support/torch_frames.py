"""Reads from Python's frames what torch tells no hook. Use these functions through `internals`, which probes them."""

from __future__ import annotations

import dis
import sys
from traceback import walk_stack
from types import FrameType
from typing import Any

import torch


def strictly_loaded_by(frame: FrameType) -> Any:
    """The module, if this is the frame of torch's `load_state_dict` with `strict=True`; otherwise None."""
    is_loading = (
        frame.f_code.co_name == "load_state_dict" and frame.f_globals.get("__name__") == torch.nn.Module.__module__
    )
    if is_loading and frame.f_locals["strict"]:
        return frame.f_locals["self"]
    return None


def is_in_attention() -> bool:
    """Whether torch's attention is running, whose weights are (samples * heads, positions, positions)."""
    return any(frame.f_code.co_name == "multi_head_attention_forward" for frame, _ in walk_stack(sys._getframe()))


def is_literal_operand(frame: FrameType, number: int) -> bool:
    """Whether `number`, the last operand of the operation that a frame is running, is written in its code.

    Python has one object for each small integer, so only the instruction shows where it comes from.
    """
    code = frame.f_code
    loads = dis.opname[code.co_code[frame.f_lasti - 2]]
    if loads == "LOAD_CONST":
        return any(number is constant for constant in code.co_consts)
    return loads in ("LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
