"""The peak memory of a process (VmHWM), without what torch loads at its first step."""

from __future__ import annotations

import re
from pathlib import Path

import torch


def warm_up(dtype: torch.dtype) -> None:
    """Load what torch loads at its first pass and step, and is none of the model's memory."""
    layer = torch.nn.Linear(1024, 1024, bias=False).to(dtype)
    optimizer = torch.optim.Adam(layer.parameters(), fused=True)
    layer(torch.randn(4, 1024).to(dtype)).float().square().mean().backward()
    optimizer.step()
    reset_high_water()


def high_water() -> int:
    """The most memory of this process since the last reset."""
    return 1024 * int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0])


def reset_high_water() -> None:
    """From here."""
    Path("/proc/self/clear_refs").write_text("5")
