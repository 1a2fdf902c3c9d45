"""What `parallelize` needs of a model, and the part of it that a rank gets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from hpctrain.assembly.axes import ModelAxes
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
        modules: if the chunks are functions that divide samples: the modules that they call.
    """

    model: Any
    chunks: Mapping[int, Any]
    domain: DomainPart = WHOLE
    classes: SplitClasses | None = None
    modules: Mapping[int, Any] | None = None


class DivisibleModel(Protocol):
    """A model before ranks divide it. All ranks call its methods in this order; each raises ModelError on all."""

    def split_samples(self, axes: ModelAxes) -> None:
        """Domain parallelism: each rank computes some rows of each image, or some positions of each sequence."""

    def split_layers(self, axes: ModelAxes) -> None:
        """Tensor parallelism: each rank has a part of the weights of a layer."""

    def split_experts(self, axes: ModelAxes) -> None:
        """Expert parallelism: each rank has some of the experts of a layer."""

    def check_split(self, axes: ModelAxes) -> None:
        """Check that the ranks of these three axes together compute the same as one process."""

    def check_blocks(self, *, same_bits: bool) -> None:
        """Check that the blocks, called one after the other, compute the same as the whole model. One rank alone.

        `same_bits`: gradients must have the same bits for any cut.
        """

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Create this rank's part, with the weights that it has in the whole model.

        `chunks`: for each chunk of this rank, by its number in the whole model, its blocks. None: the model is not cut.
        """

    def free_others(self, stage: Stage) -> None:
        """Free the blocks that other stages have. Afterwards only `parts` and `notes` are known."""

    @property
    def names(self) -> Sequence[str]:
        """The name of each block, which takes the output of the previous one. A model may not define any."""

    @property
    def parts(self) -> Mapping[str, Parts]:
        """This rank's parts of the parameters that ranks split, by name."""

    @property
    def notes(self) -> Sequence[str]:
        """Messages for the user about the creation of the model."""


class Blocks(DivisibleModel, Protocol):
    """The model of a job, whose blocks can be timed before `build`."""

    @property
    def domain(self) -> DomainPart:
        """The part of each batch that this rank takes and returns."""

    @property
    def num_weights(self) -> Sequence[int]:
        """Number of weights of each block on this rank; weights that several blocks share count for each."""

    @property
    def num_frozen(self) -> Sequence[int]:
        """The same for weights that are not trained, which `num_weights` leaves out."""

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """Like `build`, but changes to these blocks do not affect the result of a later `build`.

        One rank can compute them alone, to measure their cost: `note` is called with each communication that they would
        need.
        """


def build_stage(model: DivisibleModel, chunks: Mapping[int, range] | None) -> Stage:
    """`model.build`; raises ModelError for a stage without weights."""
    stage = model.build(chunks)
    if chunks:
        check_weights(stage, model.names, chunks)
    return stage


def check_weights(stage: Stage, names: Sequence[str], chunks: Mapping[int, range]) -> None:
    """Raise ModelError if a stage with these chunks of the blocks `names` has no weights. They may be frozen."""
    if not [*stage.model.named_parameters()]:
        own = [names[index] for blocks in chunks.values() for index in blocks]
        raise ModelError(
            f"a stage of the pipeline has nothing to train, because it only contains the blocks {own}: use "
            "fewer stages, or another parallel.cut"
        )
