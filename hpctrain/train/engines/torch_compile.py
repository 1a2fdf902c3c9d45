"""`training.compile`: applies `torch.compile` to a model, which keeps its class and the names of its weights."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from hpctrain.errors import EnvironmentProblem


def compile_in_place(modules: Sequence[torch.nn.Module]) -> None:
    """Each is compiled at its first call. Raises EnvironmentProblem if that would fail for lack of a C++ compiler."""
    if all(weights.is_cpu for module in modules for weights in module.parameters()):
        from torch._inductor.cpp_builder import get_cpp_compiler

        try:
            get_cpp_compiler()
        except RuntimeError:
            raise EnvironmentProblem(
                "training.compile needs a C++ compiler on the compute nodes: provide g++, name another one in the "
                "environment variable CXX, or omit the setting"
            ) from None
    for module in modules:
        module._compiled_call_impl = torch.compile(partial(_call, module))


def _call(module: Any, /, *args: Any, **kwargs: Any) -> Any:
    """The compiler begins only in code from outside torch: `Module.compile` would skip a Sequential."""
    return module._call_impl(*args, **kwargs)
