"""Gives a peer hpctrain's quick imports. `python -m benchmarks.harness.quick_imports MODULE ...` runs a module so."""

from __future__ import annotations

import gc
import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any


@contextmanager
def quick_imports() -> Iterator[None]:
    """Context without garbage collection, in which torch is imported. The process can then compile nothing."""
    gc.disable()
    import torch

    # Optimizers and DDP import the compiler, which takes as long as torch itself, only to keep it away from them.
    no_compiler: Any = SimpleNamespace(
        disable=lambda function, *_, **__: function,
        graph_break=lambda: None,
        trace_rules=SimpleNamespace(clear_lru_cache=lambda: None),
        utils=SimpleNamespace(get_optimize_ddp_mode=lambda: "ddp_optimizer"),
    )
    sys.modules["torch._dynamo"] = torch._dynamo = no_compiler
    yield
    gc.freeze()
    gc.enable()


if __name__ == "__main__":
    del sys.argv[0]
    with quick_imports():
        pass
    runpy.run_module(sys.argv[0], run_name="__main__")
