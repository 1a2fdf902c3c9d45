"""`training.compile`: applies `torch.compile` to a model, which keeps its class and the names of its weights.

The first rank of a node that needs a graph compiles it; the others wait, and then find it in torch's cache.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import cxx_compiler
from hpctrain.torch_support import internals


def compile_in_place(modules: Sequence[torch.nn.Module]) -> None:
    """Each is compiled at its first call. Raises EnvironmentProblem without a C++ compiler or a private cache."""
    is_on_cpu = all(weights.is_cpu for module in modules for weights in module.parameters())
    if is_on_cpu and not shutil.which(cxx_compiler()):
        raise EnvironmentProblem(
            f"training.compile needs a C++ compiler on the compute nodes, but there is no {cxx_compiler()}: name one "
            "in the environment variable CXX, or omit the setting"
        )
    internals.require(internals.COMPILE)
    cache = Path(internals.default_cache_dir())  # it has compiled headers even with TORCHINDUCTOR_CACHE_DIR
    make_cache_private(cache)
    backend = partial(_compile_once, cache)
    for module in modules:
        module._compiled_call_impl = torch.compile(partial(_call, module), backend=backend)


def _call(module: Any, /, *args: Any, **kwargs: Any) -> Any:
    """The compiler begins only in code from outside torch: `Module.compile` would skip a Sequential."""
    return module._call_impl(*args, **kwargs)


def make_cache_private(cache: Path) -> None:
    """torch runs the code that it finds in this folder, whose name anybody can guess. Raises EnvironmentProblem."""
    try:
        cache.mkdir(mode=0o700, exist_ok=True)
        writable = cache.rglob("*") if cache.stat().st_mode & 0o022 else ()
        for path in chain([cache, cache.resolve()], writable):
            if (owner := path.lstat().st_uid) != os.geteuid():
                raise PermissionError(f"{path} belongs to user {owner}")
        cache.chmod(0o700)
    except OSError as error:
        raise EnvironmentProblem(
            f"training.compile cannot keep its cache in {cache} ({error}): set TMPDIR to a folder of your own"
        ) from None


def _compile_once(cache: Path, graph: torch.fx.GraphModule, inputs: Sequence[Any]) -> Any:
    """A backend of `torch.compile`. It communicates with nobody, so ranks may need different graphs."""
    kinds = [(x.shape, x.dtype, x.device) for x in inputs if torch.is_tensor(x)]
    name = sha256(f"{graph.code}{kinds}".encode()).hexdigest()[:32]
    with_backward = nullcontext()
    if internals.has("functorch_config"):  # otherwise every rank compiles the backward pass later, outside of the lock
        with_backward = internals.functorch_config.patch(force_non_lazy_backward_lowering=True)
    with first_alone(cache / f"hpctrain-{name}.lock"), with_backward:
        return internals.lookup_backend("inductor")(graph, [*inputs])


@contextmanager
def first_alone(path: Path) -> Iterator[None]:
    """Context that one process passes alone, and then all that have waited together."""
    with path.open("a+") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # unlike flock, the compiler's children do not inherit it
        except (BlockingIOError, PermissionError):
            fcntl.lockf(file, fcntl.LOCK_SH)
        except OSError:
            pass  # a file system without locks: each rank compiles
        yield
