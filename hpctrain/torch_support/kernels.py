"""`run.kernels`: whether oneDNN computes the large float32 matrix products of this process.

torch's wheels multiply with Intel's MKL, which leaves AVX-512 unused on AMD's processors. Only the processor and the
shapes decide which library computes a product, and nothing is timed, so a resumed run gets the same bits.

The kernels are registered as soon as "auto" is chosen, because a script need not show its model. They are removed again
if the models turn out to be narrow, since a kernel in Python adds microseconds to each product. The products with the
weights of such models would stay with torch anyway. Importing this file imports nothing of torch.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpctrain.base.import_hooks import after_import
from hpctrain.base.notes import Note, named_note
from hpctrain.base.text import system_text
from hpctrain.torch_support import internals, patches

if TYPE_CHECKING:
    from hpctrain.torch_support.torch_onednn import OneDnn

_MOST_SHAPES = 192  # for which oneDNN keeps about 120 MiB
_FEWEST_MULTIPLICATIONS = 1 << 22  # in a pass; with fewer, the kernels add up to 8% to a step and save nothing
_FEWEST_ROWS = 16  # that a pass is assumed to have, because a sample may be a sequence

_WOULD_PAY = named_note(
    "faster-kernels",
    "on this processor, oneDNN multiplies large float32 matrices up to twice as fast as torch does by default. To use "
    'it, set run.kernels=auto, or call hpctrain.init(kernels="auto"). Only the rounding changes',
)
_TOO_MANY_SHAPES = named_note(
    "many-shapes",
    f"the matrix products had more than {_MOST_SHAPES} shapes, and to save memory torch computed the later ones. So a "
    "resume may round differently: for equal bits, set training.reproducible=true or run.kernels=torch",
)


@dataclass
class _Process:
    """What is known in this process.

    Attributes:
        setting: "auto" or "torch"; empty if the user has not chosen.
        most_shapes, shapes: see `OneDnn`.
        is_wide: whether any model has a matrix that oneDNN multiplies faster; None before the first model.
        onednn: what multiplies, while the kernels are registered.
    """

    setting: str = ""
    most_shapes: float = _MOST_SHAPES
    shapes: set[object] = field(default_factory=set)
    is_wide: bool | None = None
    onednn: OneDnn | None = None
    has_advised: bool = False


_PROCESS = _Process()


def choose(setting: str) -> None:
    """Use "auto" or "torch" from now on, or from the import of torch."""
    _PROCESS.setting = setting
    if setting == "auto" or _PROCESS.onednn:
        after_import("torch", lambda _: _update())


def chosen_settings() -> list[str]:
    """What `choose` has got, as the settings with which those of a script begin."""
    return [f"run.kernels={_PROCESS.setting}"] if _PROCESS.setting else []


@contextmanager
def using(setting: str, *, is_reproducible: bool = False) -> Iterator[None]:
    """Context of a run with this setting. `is_reproducible`: its bits matter more than the memory of many shapes."""
    before = _PROCESS.setting
    _remove()
    _PROCESS.most_shapes = inf if is_reproducible else _MOST_SHAPES
    choose(setting)
    try:
        yield
    finally:
        _remove()
        _PROCESS.most_shapes, _PROCESS.is_wide = _MOST_SHAPES, None
        choose(before)


def add_model(weights: Iterable[Any]) -> None:
    """Take note of the parameters of a torch model that this process computes with."""
    _PROCESS.is_wide = _PROCESS.is_wide or _num_wide_weights(weights) > 0
    _update()


def would_pay(weights: Iterable[Any], num_samples: int = 0) -> bool:
    """Whether a pass of so many samples through a model with these parameters is likely to gain from the kernels."""
    return _num_wide_weights(weights) * max(num_samples, _FEWEST_ROWS) >= _FEWEST_MULTIPLICATIONS


def _num_wide_weights(weights: Iterable[Any]) -> int:
    """The numbers in those parameters by which oneDNN could multiply."""
    if "torch" not in sys.modules:  # the parameters of a NumPy model are no reason to import it
        return 0
    from hpctrain.torch_support.torch_onednn import is_wide

    return sum(weight.shape.numel() for weight in weights if is_wide(weight))


def uses_onednn() -> bool:
    """Whether the kernels are registered."""
    return _PROCESS.onednn is not None


def take_advice(weights: Iterable[Any]) -> list[Note]:
    """A note, once in a process, if the user has not chosen and a model with these parameters would gain."""
    if _PROCESS.setting or _PROCESS.has_advised or not (would_pay(weights) and is_onednn_faster()):
        return []
    _PROCESS.has_advised = True
    return [_WOULD_PAY]


def notes_at_end() -> list[Note]:
    """A note if the rounding has depended on the order in which shapes came."""
    return [_TOO_MANY_SHAPES] if _PROCESS.onednn and _PROCESS.onednn.has_run_out else []


@cache
def is_onednn_faster(cpuinfo: Path = Path("/proc/cpuinfo")) -> bool:
    """Whether this is an AMD processor with AVX-512, and torch has MKL and oneDNN."""
    import torch

    backends: Any = torch.backends
    has_libraries = backends.mkl.is_available() and backends.mkldnn.is_available()
    if not (has_libraries and backends.cpu.get_cpu_capability() == "AVX512"):
        return False
    return "AuthenticAMD" in system_text(cpuinfo) and _can_register()


def _can_register() -> bool:
    """Without `get_kernel`, which torch 2.8 lacks, a new kernel cannot call the one that it replaces."""
    import torch

    if not hasattr(torch.library, "get_kernel"):
        return False
    return all(map(internals.has, ("onednn_linear", "DisableTorchFunction")))


def _update() -> None:
    if _PROCESS.setting != "auto" or _PROCESS.is_wide is False:
        _remove()
    elif _PROCESS.onednn is None and is_onednn_faster():
        from hpctrain.torch_support.torch_kernels import register

        _PROCESS.onednn = register(_PROCESS.shapes, _PROCESS.most_shapes)


def _remove() -> None:
    patches.revert(patches.MATRIX_PRODUCTS)
    _PROCESS.onednn = None
