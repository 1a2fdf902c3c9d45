"""The contenders of `step_time --levers`: AdamW, with what torch offers on CPUs. All keep their freed memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

import torch

import hpctrain
from benchmarks.harness.contenders import Training, alone, ddp_tuned, hpctrain_default
from benchmarks.harness.models import Workload

LOSS_TOLERANCE = 2**-8  # the rounding of bfloat16


def _adamw(workload: Workload, fused: bool | None = None) -> Workload:
    return replace(workload, optimizer_of=partial(torch.optim.AdamW, lr=1e-5, fused=fused))


def _channels_last(workload: Workload) -> Workload:
    if workload.inputs.dim() != 4:
        return workload
    workload.model.to(memory_format=torch.channels_last)
    return replace(workload, inputs=workload.inputs.contiguous(memory_format=torch.channels_last))


def _tuned(workload: Workload) -> Workload:
    return replace(_channels_last(_adamw(workload, fused=True)), autocast=True)


def _mixed(workload: Workload, *, read_gradients: bool) -> Training:
    workload = _channels_last(_adamw(workload))
    options = {"precision": "bf16_mixed", "read_gradients": read_gradients}
    return Training(workload, *hpctrain.distribute(workload.model, workload.optimizer(), **options))


CONTENDERS: Mapping[str, Callable[[Workload], Training]] = {
    "alone": lambda workload: alone(_tuned(workload)),
    "ddp": lambda workload: ddp_tuned(_tuned(workload)),
    "hpctrain": lambda workload: hpctrain_default(_adamw(workload)),
    "hpctrain_autocast": lambda workload: hpctrain_default(_tuned(workload)),
    "bf16_mixed": partial(_mixed, read_gradients=True),
    "bf16_mixed_unread": partial(_mixed, read_gradients=False),
}
