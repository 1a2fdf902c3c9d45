"""`Workload`: what forecasts need of a task, built-in or that of a user."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from hpctrain.assembly.axes import ModelAxes
    from hpctrain.assembly.divisible import Blocks
    from hpctrain.collectives.group import Group
    from hpctrain.data.batch import Batch
    from hpctrain.data.chunks import SampleChunks
    from hpctrain.job.settings import Job, Training
    from hpctrain.models.model_size import SizeCheck
    from hpctrain.train.engines.build_engine import Build
    from hpctrain.train.engines.engine import TimedEngine


class SampleSizes(Protocol):
    """The size of the training data."""

    def __len__(self) -> int: ...

    @property
    def sample_shape(self) -> tuple[int, ...]:
        """Of the inputs of a sample; () if unknown."""

    @property
    def num_outputs(self) -> int:
        """Of the model, for a sample; 0 if unknown."""

    @property
    def chunks(self) -> SampleChunks | None:
        """With `data.order="chunks"`, those that are read whole."""


class Workload(Protocol):
    """The model, data, loss and optimizer of a job, for a process that times them alone. Training is not affected."""

    @property
    def training(self) -> Training:
        """Its dtype and precision count."""

    @property
    def group(self) -> Group:
        """The world of this rank; nothing is sent."""

    @property
    def train(self) -> SampleSizes:
        """The training data."""

    def open_blocks(self, job: Job, axes: ModelAxes | None = None, size_check: SizeCheck | None = None) -> Blocks:
        """The model of a process that plays a rank of `axes`; without them, the whole model."""

    def first_samples(self, num_samples: int, blocks: Blocks) -> Batch:
        """A batch for `blocks`. Samples are repeated if there are too few."""

    def engine_alone(self, build: Build) -> TimedEngine:
        """With an optimizer for the blocks that `build` returns."""

    def optimizer_slots(self, engine: TimedEngine) -> float:
        """The state of its optimizer after a step, in multiples of its weights."""

    def release_weights(self) -> Sequence[Callable[[], object]]:
        """The last call: weak references to the parameters of a user's model, if this rank has created one.

        Those that outlive the workload are kept by the user's code, and may be the ones that the job will train.
        """

    def refusal(self, job: Job) -> str:
        """Why it cannot be trained with `job.parallel`, which fits the other settings; else empty.

        After `open_blocks`. Whether blocks can be cut or split is for them to say.
        """
