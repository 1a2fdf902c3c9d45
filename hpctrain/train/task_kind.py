"""What the trainer and the commands ask of a task, beyond the methods of `Task`.

Only the tasks of `task.kind` answer themselves. A user's task gets the defaults, so it may use any of these names.
"""

from __future__ import annotations

import multiprocessing
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

from hpctrain.train.task import Task
from hpctrain.train.weights_origin import state_of_task

if TYPE_CHECKING:
    import torch

    from hpctrain.checkpoint.reader import Checkpoint
    from hpctrain.collectives.group import Group
    from hpctrain.data.class_counts import ClassCounts
    from hpctrain.data.decoded_copy import CopyStorage
    from hpctrain.data.sample_view import SampleView
    from hpctrain.data.sources.source import ColumnUse
    from hpctrain.job.settings import Job
    from hpctrain.layout.rank_group import RankGroup
    from hpctrain.run.run import Run


class TaskKind:
    """The questions that have a default. `kind_of` returns the object that answers them for a task.

    Attributes:
        batches_vary_in_length: see `attention_backends`.
        pads: whether a batch has an axis of samples. Otherwise its samples are joined in one row.
        reads_records: whether it takes texts or images for predictions: see `record_batches`.
        has_vocabulary: whether its classes are tokens, which are too many for figures by class.
        tags_words: whether its classes may mark entities, which then get scores of their own.
        reads_in_thread: whether its samples and batches draw no random numbers, so that a thread can read them ahead.
        model_notes: for the user, once the model exists.
        found_test_path: of validation data that `datasets` has found beside the training data.
    """

    batches_vary_in_length = False
    pads = True
    reads_records = False
    has_vocabulary = False
    tags_words = False
    reads_in_thread = False
    model_notes: Sequence[str] = ()
    found_test_path = ""

    def start_method(self) -> str:
        """How the workers of its loaders start."""
        return multiprocessing.get_start_method()

    @property
    def model_name(self) -> str:
        """For the header; if it is empty, the classes of the model and the task are named."""
        return ""

    @property
    def max_tokens(self) -> int:
        """The most that `num_tokens` can return; 0 if the samples are no texts."""
        return 0

    @property
    def predicts_values(self) -> bool | None:
        """Whether it is a regression; None if only the outputs and the metrics can tell."""
        return None

    @property
    def is_multi_label(self) -> bool:
        """Whether a sample may have any number of the classes."""
        return False

    def num_tokens(self, sample: Any) -> int:
        """Return the number of tokens in a sample, without padding."""
        raise NotImplementedError

    def classes_of(self, sample: Any) -> list[int]:
        """Return the numbers of the distinct classes of a sample."""
        return []

    def sample_cost(self) -> Callable[[Any, Any], Any] | None:
        """Return a function from a data set and an array of indices to their work, if replicas should balance it."""
        return None

    def keep_decoded(self, storage: CopyStorage) -> tuple[str, ...]:
        """Keep decoded samples for later epochs, and return notes. All ranks, before workers start."""
        return ()

    def deferred_loader(self) -> Callable[[], torch.nn.Module] | None:
        """Return a function in place of `deferred_init(task.model)`, for weights that are read from files."""
        return None

    def hold_constants(self, model: torch.nn.Module, job: Job, run: Run, *, is_trial: bool) -> dict[str, Any]:
        """Return the entry of `checkpoint/frozen_base.py`, for weights that checkpoints need not hold. All ranks."""
        return {}

    def prepare_model(self, model: torch.nn.Module, example: Any, job: Job) -> str:
        """Check and adapt the whole model, before it is distributed. Returns the levers for the header. All ranks."""
        return ""

    def short_batch(self, num_samples: int) -> Any:
        """Return a batch with which the whole model is tried, if a real one may not fit into memory; else None."""
        return None

    def shortened(self, inputs: Any, num_ranks: int = 1) -> Any:
        """Return inputs for the checks of a mesh, which keep activations several times. `num_ranks`: of `domain`."""
        return inputs

    def adapted_rate(self, rate: Callable[[int, int], float], run: Run) -> Callable[[int, int], float]:
        """Return the learning rate by the step and the number of all steps, given that of the settings. All ranks."""
        return rate

    def checkpoint_entries(self) -> dict[str, Any]:
        """Return further entries for the state of each checkpoint."""
        return {}

    def name_sample(self, dataset: Any, index: Any) -> str:
        """Say where the user finds a sample of the training data, given the results of `in_whole_dataset`."""
        return f"index {index} of the {type(dataset).__name__}"

    def record_batches(self, samples: Sequence[Any], model: torch.nn.Module) -> Iterator[Any]:
        """Yield batches of the texts or images that a user passes to `load_model(...).predict`."""
        raise NotImplementedError


class IncludedTask(TaskKind, Task):
    """Base class of the tasks of `task.kind`. All ranks create one, and call `datasets` and `read_data`, together.

    Attributes:
        factory_arguments: those that `model.factory` must take, if the task has that setting.
        report, fingerprint, test_fingerprint: see `TrainingData`; `datasets` fills them.
        column_use, class_counts: see `OpenedData`; `datasets` fills them.
        canary_facts: see `Probe.facts`.
    """

    factory_arguments: tuple[str, ...] = ()
    column_use: ColumnUse | None = None
    class_counts: ClassCounts | None = None

    def __new__(cls, *_: Any, **__: Any) -> Self:
        """Its arguments are settings, which the run records."""
        return object.__new__(cls)

    def __init__(self) -> None:
        self.report: list[str] = []
        self.fingerprint: dict[str, int] = {}
        self.test_fingerprint = ""
        self.canary_facts: dict[str, Any] = {}

    def start_method(self) -> str:
        """Its data are in memory that the ranks of a node share, which only a forked worker gets without a copy."""
        method = super().start_method()
        if method == "forkserver" and sys.version_info >= (3, 14):  # the default of those Pythons
            return "fork"
        return method

    @classmethod
    def of_job(cls, job: Job, group: Group, saved: Mapping[str, Any], *, is_resumed: bool) -> Self:
        """`saved`: the result of `read_saved` for the weights that will be loaded, if any. Raises InputError."""
        raise NotImplementedError

    @classmethod
    def check_job(cls, job: Job) -> None:
        """Raise InputError for what one process can find out before the job is submitted."""

    @classmethod
    def read_saved(cls, checkpoint: Checkpoint) -> Mapping[str, Any]:
        """Return what the task must know of a checkpoint before it creates its model. One rank."""
        return state_of_task(checkpoint)

    @classmethod
    def read_resumed(
        cls, checkpoint: Checkpoint, pretrained: str, ranks: RankGroup, *, is_given: bool
    ) -> Mapping[str, Any]:
        """The same for the run's own checkpoint. All ranks. `is_given`: whether the user has set `model.pretrained`."""
        return ranks.each(lambda: cls.read_saved(checkpoint))

    @property
    def data_name(self) -> str:
        """For the header."""
        raise NotImplementedError

    def describe_sample(self, sample: Any) -> SampleView:
        """Return one sample of its data sets, before collation, as `hpctrain preview` shows it."""
        raise NotImplementedError

    def canary_samples(self) -> list[Any]:
        """Return short made-up samples, whose outputs show without any data whether a rebuilt model is the same."""
        raise NotImplementedError

    def canary_outputs(self, outputs: Any, batch: Any) -> Any:
        """Return what is compared of their outputs, which must not depend on the levers."""
        return outputs


def kind_of(task: Task | None) -> TaskKind:
    """Return the task if it is an included one, and otherwise the defaults."""
    return task if isinstance(task, IncludedTask) else TaskKind()
