"""Deep copies of a user's module in stages, such as moving averages: each rank has its stage of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.registry import distributed_models

if TYPE_CHECKING:
    from hpctrain.model_parallel.pipeline.own_stage import OwnStage


def copies_in_stages(model: Any) -> list[tuple[Any, OwnStage]]:
    """Those among `model` and its submodules, each with the stage of its original, which is still distributed."""
    if not is_torch(model) or not any(synchronizer.stage for _, synchronizer in distributed_models()):
        return []
    from hpctrain.model_parallel.pipeline.torch_module_chunk import refuse_call
    from hpctrain.model_parallel.pipeline.torch_other_stages import stage_of

    found = [
        (module, stage_of(module)) for module in model.modules() if refuse_call in module._forward_pre_hooks.values()
    ]
    return [(module, stage) for module, stage in found if stage and stage.is_copy(module)]


@contextmanager
def whole_copies(model: Any, action: str, *, rank0_only: bool | None = False) -> Iterator[None]:
    """Context in which the `copies_in_stages` are whole. `action`: for a message if not all ranks enter it."""
    with ExitStack() as stack:
        for copy, stage in copies_in_stages(model):
            stack.enter_context(stage.whole_copy(copy, action, rank0_only=rank0_only))
        yield
