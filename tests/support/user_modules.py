"""A user's module as `distribute` divides it, in one process."""

from __future__ import annotations

from hpctrain.job.settings import Parallel
from hpctrain.model_parallel.torch_user_module import LoopModule


class ModuleAlone(LoopModule):
    def __init__(self, module, example_inputs=()):
        super().__init__(module, example_inputs, None, (), Parallel(), seed=0)

    def _guarding(self, axes):
        return {}
