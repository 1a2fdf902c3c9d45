"""A habit: something that users of torch do, written once, as for one process.

    @habit(optimizer=adamw)
    def clamp_weights(model, optimizer, loop):
        '''Clamp the weights after each step.'''
        for x, y in loop.batches():
            optimizer.zero_grad()
            loop.backward(squares, x, y)
            optimizer.step()
            ...

The first line of the docstring is shown in docs/reference/habits.md if a mesh refuses the habit. Decorators can be
stacked, with a `name` for each further model. To add a habit, write it in a file habits_*.py, and run
`python tests/parallel/habits NAME --record`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, TypeVar

import torch

from habits.meshes import Mesh, nowhere
from habits.networks import PLACEMENTS, Net, sgd, vectors

Function = TypeVar("Function", bound=Callable[..., None])


@dataclass(frozen=True, eq=False)
class Habit:
    """
    Attributes:
        run: gets the model, the optimizer and a `Loop`.
        model: gets the width. Float64 is torch's default dtype, and its generator is seeded.
        optimizer: gets the model, and returns an optimizer or a list of them.
        data: draws inputs and targets of a global batch.
        placements: for meshes with `tensor`; None: those of the model.
        settings: further arguments of `distribute`. With `precision` the ranks get the model in float32.
        works: the meshes that must not refuse it.
        sources: the habits of which a random one consists.
    """

    name: str
    run: Callable[..., None]
    model: Callable[[int], torch.nn.Module] = Net
    optimizer: Callable[[Any], Any] = sgd
    data: Callable[[torch.Generator], tuple[Any, Any]] = vectors
    placements: Mapping[str, Any] | None = field(default_factory=PLACEMENTS.copy)
    settings: Mapping[str, Any] = field(default_factory=dict)
    works: Callable[[Mesh], bool] = nowhere
    sources: tuple[str, ...] = ()

    @property
    def title(self) -> str:
        return (self.run.__doc__ or "").splitlines()[0].removesuffix(".")


_HABITS: dict[str, Habit] = {}


def habit(name: str = "", **options: Any) -> Callable[[Function], Function]:
    """Add a function to the matrix. `options`: see `Habit`."""

    def add(run: Function) -> Function:
        new = Habit(name or run.__name__, run, **options)
        assert new.name not in _HABITS, f"two habits are called {new.name}"
        assert run.__doc__, f"{new.name} needs a docstring"
        _HABITS[new.name] = new
        return run

    return add


@cache
def all_habits() -> Mapping[str, Habit]:
    """Those of all files `habits_*.py`, by name."""
    for path in sorted(Path(__file__).parent.glob("habits_*.py")):
        import_module(f"habits.{path.stem}")
    return dict(sorted(_HABITS.items()))
