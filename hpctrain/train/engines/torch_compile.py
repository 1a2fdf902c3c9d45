"""`training.compile`: applies `torch.compile` to a model, which keeps its class and the names of its weights."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import cxx_compiler


def compile_in_place(modules: Sequence[torch.nn.Module]) -> None:
    """Each is compiled at its first call. Raises EnvironmentProblem if that would fail for lack of a C++ compiler."""
    is_on_cpu = all(weights.is_cpu for module in modules for weights in module.parameters())
    if is_on_cpu and not shutil.which(cxx_compiler()):
        raise EnvironmentProblem(
            f"training.compile needs a C++ compiler on the compute nodes, but there is no {cxx_compiler()}: name one "
            "in the environment variable CXX, or omit the setting"
        )
    for module in modules:
        module._compiled_call_impl = torch.compile(partial(_call, module))


def _call(module: Any, /, *args: Any, **kwargs: Any) -> Any:
    """The compiler begins only in code from outside torch: `Module.compile` would skip a Sequential."""
    return module._call_impl(*args, **kwargs)
