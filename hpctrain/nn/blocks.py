"""A model divided into blocks, of which a rank creates only its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Parts
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.without_communication import Note


@dataclass(frozen=True)
class Stage:
    """The part of a model that a rank holds.

    Attributes:
        model: all of its blocks, with their names in the whole model: "5.weight" on any rank that has block 5. If
            blocks of several stages use the same parameter, each stage has a copy with the same name.
        chunks: for each chunk, by its number in the whole model, the blocks that compute it in order. Their layers are
            those of `model`.
        domain: the part of each batch that they take and return.
        classes: if the model returns the logits of only some classes: which ones, and which ranks have the others.
    """

    model: Any
    chunks: Mapping[int, Any]
    domain: DomainPart = WHOLE
    classes: SplitClasses | None = None


class Blocks(Protocol):
    """A model that is computed block by block; each block takes the output of the previous one."""

    @property
    def names(self) -> Sequence[str]:
        """The name of each block in the whole model. Raises ModelError for a model that does not define its blocks."""

    @property
    def parts(self) -> Mapping[str, Parts]:
        """This rank's parts of parameters, by name, that are divided among ranks of the tensor axis."""

    @property
    def domain(self) -> DomainPart:
        """The part of each batch that this rank takes and returns, if ranks of the domain axis divide images."""

    @property
    def notes(self) -> Sequence[str]:
        """Messages for the user about the creation of the model."""

    @property
    def num_weights(self) -> Sequence[int]:
        """Number of weights of each block on this rank; weights that several blocks share count for each."""

    def check(self, inputs: np.ndarray, *, same_bits: bool) -> None:
        """Raise ModelError if the blocks, called one after the other, do not compute the same as the whole model.

        Args:
            inputs: of some samples, as in training.
            same_bits: gradients must have the same bits for any cut.
        """

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Create blocks, with the weights that they have in the whole model.

        Args:
            chunks: for each chunk to be created, by its number in the whole model, its blocks. None: the model is not
                cut.
        """

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """Like `build`, but changes to these blocks do not affect the result of a later `build`.

        One rank can compute them alone, to measure their cost: `note` is called with each communication that they would
        need.
        """


def build_stage(blocks: Blocks, chunks: Mapping[int, range] | None) -> Stage:
    """The part of the model that a rank holds; see `Blocks.build`.

    Raises ModelError if a model cannot be divided this way.
    """
    stage = blocks.build(chunks)
    check_trained(stage, blocks, chunks)
    return stage


def check_trained(stage: Stage, blocks: Blocks, chunks: Mapping[int, range] | None) -> None:
    """Raise ModelError if a stage with these chunks of `blocks` has no weights to train."""
    if chunks and not any(getattr(its, "requires_grad", True) for _, its in stage.model.named_parameters()):
        own = [blocks.names[index] for its in chunks.values() for index in its]
        raise ModelError(
            f"a stage of the pipeline has nothing to train, because it only contains the blocks {own}: use "
            "fewer stages, or another parallel.cut"
        )
