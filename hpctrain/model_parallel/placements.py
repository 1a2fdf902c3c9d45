"""Placements: how the layers of a user's model are divided among ranks, by the names of the layers.

{"blocks.*.expansion": column(), "blocks.*.projection": row()}
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from fnmatch import fnmatchcase

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part


@dataclass(frozen=True)
class Column:
    """See `column`."""

    side_by_side: int = 1
    gather: bool = False
    for_loss: bool = False

    def __str__(self) -> str:
        if self.for_loss:
            return "classes()"
        said = [str(self.side_by_side)] * (self.side_by_side > 1) + ["gather=True"] * self.gather
        return f"column({', '.join(said)})"


@dataclass(frozen=True)
class Row:
    """See `row`."""

    def __str__(self) -> str:
        return "row()"


@dataclass(frozen=True)
class Split:
    """See `split`."""

    def __str__(self) -> str:
        return "split()"


@dataclass(frozen=True)
class Replicated:
    """See `replicated`. If `last` is set, only so many outputs are used in parts, as in latent attention."""

    last: int = 0

    def __str__(self) -> str:
        return "replicated()"


@dataclass(frozen=True)
class Divided:
    """See `divided`."""

    attributes: tuple[str, ...]

    def __str__(self) -> str:
        return f"divided({', '.join(map(repr, self.attributes))})"


@dataclass(frozen=True)
class StackedExperts:
    """The stacked experts of a model of transformers, of which each rank has some."""


LayerPlacement = Column | Row | Split | Replicated | Divided | StackedExperts


def column(side_by_side: int = 1, *, gather: bool = False) -> Column:
    """A layer of which each rank computes some outputs: complete activations become divided ones.

    Args:
        side_by_side: number of matrices of equal size in the weight, one below the other; each rank has some rows of
            each. Use 3 if query, key and value are one layer.
        gather: every rank gets all outputs, for example for the last layer, because the loss needs them.
    """
    return Column(side_by_side, gather)


def classes() -> Column:
    """The last layer, of which each rank computes the logits of some classes. No rank ever has those of all classes.

    `hpctrain.cross_entropy` computes the loss from them, which is the same on all ranks.
    """
    return Column(for_loss=True)


def row() -> Row:
    """A layer of which each rank takes some inputs: divided activations become complete ones, by a sum over ranks."""
    return Row()


def split() -> Split:
    """A norm of divided activations, with means over all features.

    For torch.nn.LayerNorm, RMSNorm and GroupNorm.
    """
    return Split()


def replicated() -> Replicated:
    """A layer that every rank computes completely, while each rank uses only a part of its outputs in the next layer.

    For example a key and a value shared by all heads (multi-query attention).
    """
    return Replicated()


def divided(*attributes: str) -> Divided:
    """Attributes of a layer that are divided by the number of ranks, e.g. its number of heads.

    For a torch.nn.MultiheadAttention, `divided("num_heads")` also divides its weights, by heads. An attribute may
    also be a parameter with an entry for each head in its first dim.
    """
    return Divided(attributes)


_WORDS: Mapping[str, LayerPlacement | None] = {
    "colwise": Column(),
    "colwise_gather_output": Column(gather=True),
    "colwise_rep": Column(gather=True),  # the same, before version 5
    "packed_colwise": Column(2),
    "rowwise": Row(),
    "embedding_rowwise": Row(),
    "embedding_colwise": Column(gather=True),
    "unit_colwise": Column(),
    "unit_rowwise": Row(),
    "moe_tp_experts": StackedExperts(),
    **dict.fromkeys(["local_params", "rowwise_rep", "sequence_parallel"]),
    **dict.fromkeys(["replicate", "replicated_with_grad_allreduce", "rowwise_split_input", "mla_kv_a_proj"]),
}
"""Placements by their names in a `tp_plan` of transformers; None: the layer is whole on each rank."""


def as_placements(given: Mapping[str, object]) -> dict[str, LayerPlacement]:
    """The same, with the names that a `tp_plan` of transformers uses replaced by placements.

    Raises ModelError for all other values.
    """
    found: dict[str, LayerPlacement] = {}
    for pattern, its in given.items():
        if isinstance(its, str) and its in _WORDS:
            its = _WORDS[its]
        elif not isinstance(its, LayerPlacement):
            raise ModelError(
                f'placements: "{pattern}" must be column(), row(), classes(), split(), replicated() or '
                f"divided(...), not {getattr(its, '__name__', repr(its))}"
            )
        if its is not None:
            found[pattern] = its
    return found


def by_layer(
    placements: Mapping[str, LayerPlacement], layers: Iterable[str], aliases: Mapping[str, str] | None = None
) -> dict[str, LayerPlacement]:
    """The placement of each layer that has one.

    In a pattern, `*` matches anything between two dots, and at the beginning any path. `aliases`: for layers that
    have one, a second name that patterns may match.

    Raises ModelError for a pattern that matches no layer, with the most similar name, and for a layer with two
    placements.
    """
    names = [name for name in layers if name]
    second = {name: (aliases or {}).get(name) or name for name in names}
    patterns: dict[str, str] = {}
    for pattern in placements:
        fitting = [name for name in names if fits_pattern(pattern, name) or fits_pattern(pattern, second[name])]
        if not fitting:
            known = [*dict.fromkeys(map(as_pattern, second.values())), *names]
            meant = get_close_matches(pattern, known, n=1)
            hint = f'did you mean "{meant[0]}"?' if meant else f"available: {', '.join(known[:8])}"
            raise ModelError(f'placements: no layer of the model is called "{pattern}"; {hint}')
        for name in fitting:
            if name in patterns:
                raise ModelError(f'placements: "{patterns[name]}" and "{pattern}" both match "{name}": remove one')
            patterns[name] = pattern
    return {name: placements[pattern] for name, pattern in patterns.items()}


def as_pattern(name: str) -> str:
    """The pattern for this layer and similar ones: "blocks.*.norm" for "blocks.0.norm"."""
    return re.sub(r"(?<![^.])\d+(?![^.])", "*", name)


def parts_of_linear(
    name: str, placement: Column | Row, inputs: int, outputs: int, size: int, rank: int
) -> tuple[Part, Part]:
    """The parts of inputs and outputs of a fully connected layer on one of `size` ranks.

    Raises ModelError if they cannot be divided this way.
    """
    its, number = ("outputs", outputs) if isinstance(placement, Column) else ("inputs", inputs)
    side_by_side = placement.side_by_side if isinstance(placement, Column) else 1
    if side_by_side < 1 or number % side_by_side or number // side_by_side < size:
        raise ModelError(
            f'placements: "{name}" has {number} {its}, which {placement} cannot divide among {size} ranks: use '
            "a smaller tensor=..., or omit the layer"
        )
    if isinstance(placement, Row):
        return Part.of(inputs, size, rank), Part.whole(outputs)
    return Part.whole(inputs), Part.of(outputs, size, rank, side_by_side)


def fits_pattern(pattern: str, name: str) -> bool:
    """Whether a pattern of `by_layer` matches this name."""
    levels, own = pattern.split("."), name.split(".")
    if levels[0] == "*" and len(levels) > 1:
        levels, own = levels[1:], own[1:][1 - len(levels) :]
    return len(levels) == len(own) and all(map(fnmatchcase, own, levels))
