"""The note on a setting that wraps the blocks of a model, if the model calls none of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpctrain.job.settings import Training
from hpctrain.parallel.plan import Plan


def note_unused_blocks(training: Training, model: Any, plan: Plan, note: Callable[[str], None]) -> None:
    """After a step. All ranks, because one stage may have no block, and one replica no sample."""
    for setting, verb in ("checkpoint_activations", "recomputed"), ("compile", "compiled"):
        if getattr(training, setting):
            from hpctrain.torch_support.torch_model_blocks import have_blocks_run

            if not any(plan.world.rank_group.gather(have_blocks_run(setting, model))):
                note(
                    f"training.{setting}=true has had no effect: the first step called no block that could be {verb}. "
                    "Put modules with layers of their own into a Sequential or ModuleList, and call each as block(x)"
                )
