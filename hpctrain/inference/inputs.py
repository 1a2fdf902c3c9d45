"""What `predict` needs of unlabelled data, for built-in jobs and for tasks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

from hpctrain.data.batch import Batch
from hpctrain.data.sources.marks import Replaced
from hpctrain.layout.slabs import DomainPart
from hpctrain.train.outputs import SampleOutputs


class PredictionInputs(Protocol):
    """Samples numbered from 0 in the order of their files. A rank reads ascending ranges of them, without the others.

    Methods raise DataError. Memory must not grow with the number of samples.
    """

    @property
    def data(self) -> Any:
        """The `TrainingData` from which `JobTask.divide` creates the model; its report is shown."""

    @property
    def identity(self) -> str:
        """A digest that changes with the content of the files, but not with the ranks."""

    @property
    def num_incomplete(self) -> int:
        """How many of the samples that this rank has read had missing values."""

    @property
    def prediction_metadata(self) -> Mapping[str, str]:
        """For the column "prediction": its units, dimensions and coordinates, as far as they are known."""

    @property
    def replaced(self) -> Replaced:
        """The cells that this rank has taken for missing values or unseen categories."""

    @property
    def calls_model(self) -> bool:
        """Whether the outputs are those of `Task.prediction_step`."""

    def name_classes(self, engine: Any) -> None:
        """Find out from the loaded model whether it predicts classes, if the data do not tell."""

    def __len__(self) -> int:
        """The number of samples."""

    def batches(self, rows: range, batch_size: int, domain: DomainPart) -> Iterator[Batch]:
        """Consecutive batches whose ids are these rows, all full but the last. An empty range gives one empty batch."""

    def predictions(self, computed: SampleOutputs) -> Mapping[str, Any]:
        """The columns for one batch, "prediction" first: lists, or arrays of NumPy with any number of axes."""

    def origin(self, rows: range) -> Mapping[str, Any]:
        """For validation samples, arrays of Arrow such as their "row" in the files; nothing for new data."""

    def kept(self, rows: range, names: Sequence[str]) -> Mapping[str, Any]:
        """These columns of the files as arrays of Arrow, and any that are always kept; `rows` may be empty."""

    def kept_metadata(self, name: str) -> Mapping[str, str]:
        """See `Source.column_metadata`."""
