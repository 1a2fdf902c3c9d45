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
    """Return the placement that splits a layer by its outputs (column parallelism).

    Each rank gets all inputs of the layer, and computes some of its outputs. A layer with `row()` usually follows. Use
    it for linear layers, convolutions and embeddings, in the `placements` of `distribute`. See docs/tensor.md.

    Args:
        side_by_side: the number of matrices of equal size that the weight holds, one below the other. Each rank gets
            some rows of each matrix. Use 3 if one layer computes query, key and value.
        gather: with True, every rank gets all outputs. Use it for a last layer whose outputs the loss needs.

    Example:
        placements = {"0": hpctrain.column(), "2": hpctrain.row()}  # by the names in model.named_modules()
        model, optimizer = hpctrain.distribute(model, optimizer, tensor=2, placements=placements, example_inputs=x)
        loss_fn(model(x), y).backward()  # both ranks of a replica compute the same samples
        optimizer.step()
    """
    return Column(side_by_side, gather)


def classes() -> Column:
    """Return the placement that splits the last layer of a classifier by its classes.

    Each rank computes the logits of some classes. `hpctrain.cross_entropy` computes the loss from these parts, so that
    no rank needs memory for the logits of all classes. All ranks that share the layer get the same loss.

    Example:
        placements = {"2": hpctrain.classes()}
        model, optimizer = hpctrain.distribute(model, optimizer, tensor=2, placements=placements, example_inputs=x)
        hpctrain.cross_entropy(model(x), y).backward()
        optimizer.step()
    """
    return Column(for_loss=True)


def row() -> Row:
    """Return the placement that splits a layer by its inputs (row parallelism).

    Each rank takes the part of the inputs that a layer with `column()` has computed on that rank. The ranks then sum
    their results, so every rank gets all outputs. Use it for linear layers, convolutions and embeddings.

    Example:
        placements = {"0": hpctrain.column(), "2": hpctrain.row()}
        shapes = hpctrain.check_placements(model, placements, x, tensor=2)
        assert shapes["2.weight"] == (2, 4)  # all 2 outputs, and 4 of the 8 inputs
    """
    return Row()


def split() -> Split:
    """Return the placement for a normalisation layer whose input is split among ranks.

    Use it for a torch.nn.LayerNorm, RMSNorm or GroupNorm between a layer with `column()` and a layer with `row()`. The
    layer normalises as it does in one process, although each rank has only some features.

    Example:
        model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.LayerNorm(8), torch.nn.Linear(8, 2))
        placements = {"0": hpctrain.column(), "1": hpctrain.split(), "2": hpctrain.row()}
        shapes = hpctrain.check_placements(model, placements, x, tensor=2)
        assert shapes["1.weight"] == (4,)
    """
    return Split()


def replicated() -> Replicated:
    """Return the placement for a layer that is not split, but whose outputs go into a split computation.

    An example is the layer for the key and the value in multi-query attention: every rank computes them completely, and
    uses them for its own heads. Other layers that stay whole need no placement.
    """
    return Replicated()


def divided(*attributes: str) -> Divided:
    """Return the placement that divides attributes of a layer by the number of ranks, such as its number of heads.

    Your own attention must then take its shapes from these attributes, and not from the width of the model. For a
    torch.nn.MultiheadAttention, `divided("num_heads")` also splits the weights by heads.

    Args:
        attributes: the names of the attributes. An attribute is a number, or a parameter that has an entry for each
            head in its first dimension.

    Example:
        block = torch.nn.TransformerEncoderLayer(8, nhead=2, dim_feedforward=16, dropout=0.0, batch_first=True)
        placements = {"self_attn": hpctrain.divided("num_heads")}
        shapes = hpctrain.check_placements(block, placements, torch.randn(2, 5, 8), tensor=2)
        assert shapes["self_attn.in_proj_weight"] == (12, 8)  # query, key and value of one head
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
