"""`LocalStage`: what `distribute(..., parts="local")` returns in the place of a module that it has cut into stages."""

from __future__ import annotations

from typing import Any, Self

import torch

from hpctrain.errors import ModelError
from hpctrain.model_parallel.loop_division import loop_stage
from hpctrain.model_parallel.pipeline.torch_other_stages import stage_of
from hpctrain.parallel.local_parts import register_stage, whole_module
from hpctrain.parallel.registry import distributed_in
from hpctrain.parallel.synchronizer import Synchronizer


class LocalStage(torch.nn.Module):
    """The blocks of this rank, under their names in the whole module. A copy has only these."""

    def __init__(self, blocks: torch.nn.Module) -> None:
        """`blocks` is a plain container, whose layers, parameters and buffers this module shares."""
        super().__init__()
        for name, layer in blocks.named_modules(remove_duplicate=False):
            if name and "." not in name:
                self.add_module(name, layer)
        for name, parameter in blocks.named_parameters(recurse=False, remove_duplicate=False):
            self.register_parameter(name, parameter)
        for name, buffer in blocks.named_buffers(recurse=False, remove_duplicate=False):
            self.register_buffer(name, buffer)

    def train(self, mode: bool = True) -> Self:
        """Also sets the mode of the whole module, whose `forward` runs in each pass."""
        super().train(mode)
        module = whole_module(self)
        if module is not self:
            module.train(mode)
        return self

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """The state of this stage; that of the whole module on a rank that has all stages inside `consensus`."""
        module = whole_module(self)
        if module is not self and distributed_in(self) and stage_of(module) is None:
            return module.state_dict(*args, **kwargs)
        return super().state_dict(*args, **kwargs)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the whole module, which raises ModelError unless this rank has all stages."""
        module = whole_module(self)
        if module is self:
            raise ModelError(
                'with parts="local", a copy of a model in stages has only the layers of one rank, and cannot be '
                "called: load its state_dict() into the model, and call hpctrain.predict(model, inputs)"
            )
        return module(*args, **kwargs)


def local_stage(module: Any, synchronizer: Synchronizer) -> Any:
    """The `LocalStage` that stands for a module in stages from now on, also in its optimizers."""
    stage = loop_stage(synchronizer.division)
    assert stage
    local = LocalStage(stage.model)
    register_stage(local, module, synchronizer.optimizers)
    return local
