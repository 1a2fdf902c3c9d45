"""The peak memory of a job on emulated GPUs."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of
from hpctrain.train.trainer import Trainer

SHORT_RUN = ["run.curves=false", "run.progress=none", "run.device=cuda", "training.max_steps=4", "training.clip_norm=1"]


def fused_attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
    """The emulator has only the attention that keeps a square matrix. This one keeps what a GPU's kernels do."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = query.new_zeros(attn_mask.shape).masked_fill_(~attn_mask, -torch.inf)
    kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    return kernel(query, key, value, dropout_p, is_causal, attn_mask=attn_mask, scale=scale)[0]


def product_on_host(left, right):
    """Most CPUs multiply bfloat16 very slowly. Only the result takes memory of the device."""
    wide = torch.promote_types(left.dtype, torch.float32)
    return (left.cpu().to(wide) @ right.cpu().to(wide)).to(left.dtype).to(left.device)


def peaks_of_job(world: Any, folder: Path, settings: list[str]) -> tuple[int, int]:
    """The most bytes of any rank in the steps, and in the whole run. All ranks."""
    overrides = [*SHORT_RUN, f"run.dir={folder / 'run'}", *settings]
    loaded = world.ranks.collect(lambda: load_continued(None, overrides, world.group.size))[0]
    run = run_of(loaded.job, world)
    device = run.device
    gc.collect()
    before = torch.cuda.memory_allocated(device)
    torch.cuda.reset_peak_memory_stats(device)
    peaks = []

    def note_peak() -> None:
        peaks.append(torch.cuda.max_memory_allocated(device) - before)
        torch.cuda.reset_peak_memory_stats(device)

    def step(trainer: Trainer, batch: Any, run_step: Any = Trainer._run_step) -> Any:
        note_peak()
        result = run_step(trainer, batch)
        note_peak()
        return result

    with patch.object(Trainer, "_run_step", step), torch.library._scoped_library("aten", "IMPL") as aten:
        aten.impl("mm", product_on_host, "CUDA")
        for key in ("AutogradCUDA", "CUDA"):
            aten.impl("scaled_dot_product_attention", fused_attention, key)
        trainer = run_job(run, loaded)
    note_peak()
    trainer.synchronizer.close()
    return max(world.ranks.gather(max(peaks[1::2]))), max(world.ranks.gather(max(peaks)))
