"""The context in which a torch module computes a canary."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from hpctrain.torch_support.torch_eager import without_compiling
from hpctrain.torch_support.tracing.torch_snapshot import unchanged


@contextmanager
def canary_pass(module: torch.nn.Module, formats: set[str]) -> Iterator[None]:
    """Afterwards the module is as before, and `formats` has those of the numbers with which it has computed."""

    def note_format(_layer: Any, _inputs: Any, outputs: Any) -> None:
        if type(outputs) is torch.Tensor:  # the model may use autocast by itself
            formats.add(str(outputs.dtype).removeprefix("torch."))

    for weights in module.parameters():
        formats.add(str(weights.dtype).removeprefix("torch."))
        if weights.is_cuda:
            formats.add("tf32")  # convolutions use it by default
    with ExitStack() as stack:
        stack.enter_context(unchanged(module))
        for layer in module.modules():
            if not isinstance(layer, torch.jit.ScriptModule):  # it takes no hooks
                stack.enter_context(layer.register_forward_hook(note_format))
        stack.enter_context(without_compiling())
        # The fast path of torch's transformer returns other values for padding, and a divided model never takes it.
        stack.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
        torch.backends.mha.set_fastpath_enabled(False)
        yield
