"""Cells of a random module with a random habit. A seed gives the same cell on every rank."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

import numpy as np
from torch import nn

from habits import habits_derivatives, habits_layers, habits_reported_models, refusals
from habits.cells import NODES, Cell, oracle
from habits.habit import all_habits
from habits.meshes import MESHES, Mesh
from habits.networks import Block, Gain, Net

_BLOCKS = {
    "ordinary_steps": Block,
    "in_place_residual": habits_layers.AddsInPlace,
    "multihead_attention": habits_layers.Attends,
    "checkpoint_activations": partial(habits_layers.Recomputes, is_reentrant=False),
    "force_in_forward": habits_derivatives.ForceBlock,
    "layer_used_twice": habits_reported_models.Twice,
    "objects_as_outputs": habits_reported_models.Unwraps,
    "gradient_reversal": habits_reported_models.HooksItsInput,
}
_MODELS = {
    "ordinary_steps": Net,
    "long_skip": habits_reported_models.LongSkip,
    "all_hidden_states": habits_reported_models.Dense,
}
"""Both by the habit that has them alone."""
_ACTIVATIONS = (nn.Tanh, nn.GELU, nn.Softplus, partial(nn.SiLU, inplace=True))
# With its own tiny eps, RMSNorm would cancel a gate before it, and the check of placements refuses a gradient of 0.
_CHEAP_BLOCKS = (Gain, nn.LayerNorm, partial(nn.RMSNorm, eps=1e-3))


def _module(seed: int, kind: str, blocks: list[str], width: int) -> nn.Module:
    random, model = Random(seed), _MODELS[kind](width)
    for number, name in enumerate(blocks):
        block = model.blocks[number] = _BLOCKS[name](width)
        hidden = width + random.choice((0, 1, 3))  # which two ranks divide unevenly
        block.up, block.down = nn.Linear(width, hidden), nn.Linear(hidden, width, bias=random.random() < 0.7)
        if name == "multihead_attention":  # the bias of keys has no gradient: at 0, rounding would decide its sign
            nn.init.constant_(block.attention.in_proj_bias, 0.1)
        block.activation = random.choice(_ACTIVATIONS)()
    model.blocks[2] = random.choice(_CHEAP_BLOCKS)(width)
    model.blocks.extend(Gain(width) for _ in range(random.randrange(3)))
    return model


def mesh_of(seed: int) -> Mesh:
    """Each in turn."""
    return [*MESHES.values()][5 * seed % len(MESHES)]


def random_cell(seed: int) -> Cell:
    """It may be refused where one of its `sources` is."""
    random = Random(seed)
    habits = [habit for habit in all_habits().values() if habit.model is Net and not habit.settings]
    width, nodes = random.choice(("tiny", "tiny", "tiny", "wide")), random.choice(NODES)
    while True:
        draw = random.random()  # most seeds keep their habit when others are added
        habit = habits[np.argmax([Random(f"{draw} {habit.name}").random() for habit in habits])]
        kind, blocks = random.choice([*_MODELS]), random.choices([*_BLOCKS], k=2)
        of_both = ["gradient_reversal_of_a_skip"] if (kind, blocks[0]) == ("long_skip", "gradient_reversal") else []
        combined = replace(
            habit,
            name=f"random_{seed}",
            model=partial(_module, seed, kind, blocks),
            settings={"bucket_bytes": random.choice((64, 2000, 2**22)), "micro_batches": random.choice((2, 4))},
            sources=(habit.name, kind, *blocks, *of_both),
        )
        cell = Cell(combined, mesh_of(seed), width, nodes)
        if cell.is_in(refusals.read(refusals.ON_SOME_RANKS)):
            continue
        with suppress(Exception):  # torch does not combine all, e.g. `vmap` and `checkpoint`
            oracle(combined, "tiny")
            return cell
