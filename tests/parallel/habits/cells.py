"""A cell of the matrix: a habit on a mesh, at a width, on one node or two. How it is run and compared."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import product
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch.utils._pytree import keystr, tree_flatten_with_path

from habits.habit import Habit
from habits.loop import DEVICE, Loop, MeshLoop
from habits.meshes import MESHES, Mesh
from habits.networks import WIDTHS
from habits.step_gradients import Step, differing
from hpctrain import Group, HpctrainError, ModelError
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter
from hpctrain.nn import torch_matmul

NODES = ("one_node", "two_nodes")
ROUNDING = 1e-9
"""Largest difference, relative to the largest number of a tensor."""
ROUNDING_IN_16_BITS = 2**-4
"""The same with `precision`, for which the change of all weights by training is compared, not the weights."""


@dataclass(frozen=True)
class Cell:
    habit: Habit
    mesh: Mesh
    width: str
    nodes: str

    def __str__(self) -> str:
        return f"{self.habit.name}-{self.mesh.name}-{self.width}-{self.nodes}"

    def is_in(self, pairs: set[tuple[str, str]]) -> bool:
        """Whether its mesh is among these with its habit, or with a source of it."""
        return any((name, self.mesh.name) in pairs for name in self.habit.sources or [self.habit.name])

    @property
    def shows_refusals(self) -> bool:
        """Whether it is refused if it is in the record: see `refusals.py`."""
        if DEVICE != "cpu" and self.habit.name == "experts_by_sample":
            return False  # GPUs gather a whole block, whichever of its experts a rank calls
        return self.nodes == "two_nodes" and not self.habit.sources


def cells_of(habits: Iterable[Habit]) -> list[Cell]:
    cells = (Cell(*values) for values in product(habits, MESHES.values(), WIDTHS, NODES))
    return [cell for cell in cells if not cell.mesh.has_one_cell or (cell.width, cell.nodes) == ("tiny", "two_nodes")]


class Result(NamedTuple):
    notes: list[tuple[str, Any]]
    state: dict[str, Any]
    steps: Sequence[Step] = ()


class _TwoNodes(MeteredCommunicator):
    """Ranks that take themselves to be on `node`, also in every part of them, such as the replicas of a stage."""

    def __init__(self, comm: Communicator, node: int) -> None:
        super().__init__(comm, TrafficCounter())
        self._node = node

    def split(self, color: int, key: int = 0) -> _TwoNodes:
        return _TwoNodes(super().split(color, key), self._node)

    def split_by_node(self) -> MeteredCommunicator:
        return super().split(self._node)


@contextmanager
def _in_float64() -> Iterator[None]:
    before = torch.get_default_dtype()
    torch.set_default_dtype(torch.float64)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        torch.set_default_dtype(before)


def _run(loop: Loop) -> Result:
    model, optimizer = loop.distribute(*loop.create())
    torch.manual_seed(2)
    loop.habit.run(model, optimizer, loop)
    return Result(loop.notes, loop.final_state(), loop.steps)


@lru_cache(maxsize=4)
def oracle(habit: Habit, width: str) -> Result:
    """The habit in one process, without hpctrain."""
    with _in_float64():
        return _run(Loop(habit, WIDTHS[width]))


class CellRun:
    """A cell on the ranks of `group`. All ranks create it, call `difference`, and if all get here, `close`."""

    def __init__(self, cell: Cell, group: Group) -> None:
        comm = group.comm.split(0, group.rank)  # messages that a refusal leaves behind reach no other cell
        # Nodes of ranks 0, 3 and 1, 2: both axes of a mesh of four ranks go between them.
        comm = _TwoNodes(comm, (group.rank + 1) // 2 % 2) if cell.nodes == "two_nodes" else comm
        self._group = Group(comm, recorder=group.calls.recorder)  # from which hpctrain finds deadlocks
        self._cell, self._loop = cell, MeshLoop(cell.habit, WIDTHS[cell.width], cell.mesh, self._group)

    def difference(self) -> str:
        """The first thing in which this rank differs from one process; empty if there is none."""
        cell = self._cell
        expected = oracle(cell.habit, cell.width)
        # Products of the real size would take a second in each cell.
        multiplications = 1 if cell.width == "wide" else torch_matmul._LARGE
        with _in_float64(), patch.multiple(torch_matmul, _LARGE=multiplications, _MANY_ROWS=0):
            with self._loop.recording_steps(), warnings.catch_warnings(record=True) as caught:
                warnings.filterwarnings("always", "a hook of")
                found = _run(self._loop)
            # Plain replicas only warn of hooks that other meshes refuse.
            of_hooks = [str(warning.message) for warning in caught if str(warning.message).startswith("a hook of")]
            for message in self._loop.from_first_rank(of_hooks):
                raise ModelError(message)
            initial = self._loop.create()[0].state_dict() if "precision" in cell.habit.settings else None
        if (emulator := sys.modules.get("cuda_emulator")) and len(emulator.contexts()) > 1:
            return f"this rank has used the GPUs {emulator.contexts()}"
        return next(differences(found, expected, initial), "")

    def close(self) -> None:
        with suppress(HpctrainError):  # after some refusals a model can only be created again
            self._loop.close()
        self._group.close()


def differences(found: Result, expected: Result, initial: dict[str, Any] | None = None) -> Iterator[str]:
    """`initial`: the state before training, if `found` was computed in 16 bits. An empty state is not compared."""
    rounding = ROUNDING_IN_16_BITS if initial else ROUNDING
    for number, ((label, value), (_, wanted)) in enumerate(zip(found.notes, expected.notes, strict=False)):
        yield from _compare(f"{label} (note {number})", value, wanted, rounding)
    if len(found.notes) != len(expected.notes):
        yield f"{len(found.notes)} notes instead of {len(expected.notes)}"
    yield from differing(found.steps, expected.steps, rounding, by_norm=bool(initial))
    if found.state and initial and found.state.keys() == expected.state.keys():
        change, wanted = (
            torch.cat([(result.state[name].double().cpu() - initial[name].cpu()).flatten() for name in initial])
            for result in (found, expected)
        )
        if not (error := (change - wanted).norm() / wanted.norm()) <= rounding:
            yield f"the change of the weights differs by {error:.2g} of its norm"
    elif found.state:
        yield from _compare("final state", found.state, expected.state, rounding)


def _compare(label: str, found: Any, expected: Any, rounding: float) -> Iterator[str]:
    values, wanted_values = (
        {keystr(path): leaf for path, leaf in tree_flatten_with_path(nest)[0]} for nest in (found, expected)
    )
    if missing := sorted(values.keys() ^ wanted_values.keys()):
        yield f"{label}: only one has {', '.join(missing[:3])}"
        return
    for path, wanted in wanted_values.items():
        value = values[path]
        if not isinstance(wanted, torch.Tensor | float) or not isinstance(value, torch.Tensor | float):
            if isinstance(wanted, torch.Tensor) or isinstance(value, torch.Tensor) or value != wanted:
                yield f"{label}{path}: {value!r:.60} instead of {wanted!r:.60}"
            continue
        value, wanted = (torch.as_tensor(each, dtype=torch.float64).cpu() for each in (value, wanted))
        if value.shape != wanted.shape:
            yield f"{label}{path}: shape {tuple(value.shape)} instead of {tuple(wanted.shape)}"
        elif wanted.numel():
            scale = max(wanted.nan_to_num(0, 0, 0).abs().max().item(), 1e-4)  # below it: sums that cancel
            if not torch.allclose(value, wanted, rtol=0, atol=rounding * scale, equal_nan=True):
                yield f"{label}{path}: off by {(value - wanted).abs().max():.2g}, of {scale:.2g}"
