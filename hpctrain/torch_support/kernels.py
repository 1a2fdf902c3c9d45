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
_LARGE_MODEL = 1 << 18  # weights in wide matrices; with fewer, small products can make a step a tenth slower

_WOULD_PAY = named_note(
    "faster-kernels",
    "on this processor, oneDNN multiplies large float32 matrices up to twice as fast as torch does by default. Only "
    'the rounding changes. To use it, call hpctrain.init(kernels="auto"), or give the setting run.kernels=auto to Run, '
    "supervise or submit",
)
TOO_MANY_SHAPES = named_note(
    "many-shapes",
    f"the matrix products had more than {_MOST_SHAPES} shapes, and to save memory torch computed the later ones. So a "
    "resume may round differently: for equal bits, set training.reproducible=true or run.kernels=torch",
)


@dataclass
class _Choice:
    """What holds for a run, or for the process outside of runs.

    Attributes:
        setting: "auto" or "torch"; empty if the user has not chosen.
        most_shapes: see `OneDnn`.
        is_wide: whether any model has a matrix that oneDNN multiplies faster; None before the first model.
    """

    setting: str = ""
    most_shapes: float = _MOST_SHAPES
    is_wide: bool | None = None


@dataclass
class _Process:
    """`choices` has that of the process, and then one for each open run. The last one holds."""

    choices: list[_Choice] = field(default_factory=lambda: [_Choice()])
    onednn: OneDnn | None = None
    has_advised: bool = False


_PROCESS = _Process()


def choose(setting: str) -> None:
    """Use "auto" or "torch" in this process, outside of runs that have their own setting."""
    _PROCESS.choices[0].setting = setting
    _update()


def chosen_settings() -> list[str]:
    """What `choose` has got, as the settings with which those of a script begin."""
    setting = _PROCESS.choices[0].setting
    return [f"run.kernels={setting}"] if setting else []


@contextmanager
def using(setting: str, *, is_reproducible: bool = False) -> Iterator[None]:
    """Context of a run with this setting. `is_reproducible`: its bits matter more than the memory of many shapes."""
    choices = _PROCESS.choices
    choices.append(_Choice(setting, inf if is_reproducible else _MOST_SHAPES, choices[-1].is_wide))
    try:
        _update()
        yield
    finally:
        choices.pop()
        _update()


def keep_torch() -> None:
    """Use torch's own kernels for the rest of the present run."""
    _PROCESS.choices[-1].setting = "torch"
    _update()


def add_model(weights: Iterable[Any]) -> None:
    """Take note of the parameters of a torch model that this process computes with."""
    choice = _PROCESS.choices[-1]
    choice.is_wide = choice.is_wide or bool(_sizes_of_wide(weights))
    _update()


def would_pay(weights: Iterable[Any], num_samples: int = 0) -> bool:
    """Whether a pass of so many samples through a model with these parameters is likely to gain from the kernels.

    A large model may gain with few samples, because a sample may be a sequence.
    """
    if not (sizes := _sizes_of_wide(weights)):
        return False
    import torch

    from hpctrain.torch_support.torch_onednn import LARGE

    return sum(sizes) >= _LARGE_MODEL or max(sizes) * num_samples >= LARGE * torch.get_num_threads()


def _sizes_of_wide(weights: Iterable[Any]) -> list[int]:
    """The sizes of those parameters by which oneDNN could multiply."""
    if "torch" not in sys.modules:  # the parameters of a NumPy model are no reason to import it
        return []
    from hpctrain.torch_support.torch_onednn import is_wide

    return [weight.shape.numel() for weight in weights if is_wide(weight)]


def uses_onednn() -> bool:
    """Whether the kernels are registered."""
    return patches.MATRIX_PRODUCTS in patches.applied()


def take_advice(weights: Iterable[Any]) -> list[Note]:
    """A note, once in a process, if the user has not chosen and a model with these parameters would gain."""
    if _PROCESS.choices[-1].setting or _PROCESS.has_advised or not (would_pay(weights) and is_onednn_faster()):
        return []
    _PROCESS.has_advised = True
    return [_WOULD_PAY]


def has_run_out_of_shapes() -> bool:
    """Whether the rounding has depended on the order in which shapes came, since the last call."""
    onednn = _PROCESS.onednn
    if onednn is None or not onednn.has_run_out:
        return False
    onednn.has_run_out = False
    return True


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
    """Register or remove the kernels, as the present choice says."""
    choice = _PROCESS.choices[-1]
    if choice.setting != "auto" or choice.is_wide is False:
        patches.revert(patches.MATRIX_PRODUCTS)
    elif "torch" not in sys.modules:
        after_import("torch", lambda _: _update())
    elif is_onednn_faster():
        from hpctrain.torch_support.torch_kernels import register
        from hpctrain.torch_support.torch_onednn import OneDnn

        onednn = _PROCESS.onednn = _PROCESS.onednn or OneDnn()
        onednn.most_shapes = choice.most_shapes
        if not uses_onednn():
            register(onednn)
