"""`Task` and `Callback`: the classes from which users derive what a job learns, and what it does meanwhile."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

from hpctrain.errors import ModelError

if TYPE_CHECKING:
    import torch

    from hpctrain.run.run import Run

_ARGUMENTS = "_hpctrain_arguments"


class Task:
    """Your model, data and loss, for `task.factory` in a job file, or for `hpctrain.fit`: see docs/tasks.md.

    Define `model`, `datasets` and `loss`; all else is optional. Every rank makes a task, and calls these methods with
    its own samples. A task with `state_dict()` and `load_state_dict()` is part of each checkpoint.

    Example:
        class Classifier(hpctrain.Task):
            def model(self):
                return torch.nn.Linear(4, 2)

            def datasets(self):
                return torch.utils.data.random_split(
                    dataset, [48, 16], torch.Generator().manual_seed(0)
                )

            def loss(self, outputs, batch):
                return torch.nn.functional.cross_entropy(
                    outputs, batch[1], reduction="none"
                )

        hpctrain.fit(Classifier(), "training.epochs=2")
    """

    def __new__(cls, /, *arguments: Any, **options: Any) -> Self:
        """Notes the arguments, by which `fit` tells the runs of one class apart."""
        from hpctrain.train.task_arguments import describe_arguments  # NumPy must wait for the number of threads

        if (arguments or options) and cls.__init__ is object.__init__:
            raise TypeError(f"{cls.__name__}() takes no arguments")
        task = super().__new__(cls)
        vars(task)[_ARGUMENTS] = describe_arguments(cls, arguments, options)
        return task

    def model(self) -> torch.nn.Module:
        """A new model, on the CPU. The random generators are seeded with `run.seed` before."""
        raise self._missing("model(self)", "a torch module")

    def datasets(self) -> tuple[Any, Any]:
        """The torch Datasets for training and for validation, the same on all ranks; the second may be None."""
        raise self._missing("datasets(self)", "(training, validation)")

    def loader_options(self, dataset: Any) -> Mapping[str, Any]:
        """The "sampler" or "batch_sampler", "cost" and "worker_init_fn" of the training data: see docs/samplers.md."""
        return {}

    def inputs(self, batch: Any) -> Any:
        """What the model is called with: a tensor, a tuple of arguments, or a dict by their names.

        Default: the first entry of a batch that is a tuple or a list.
        """
        if not isinstance(batch, tuple | list):
            raise self._missing("inputs(self, batch)", f"the arguments of the model, from a {type(batch).__name__}")
        return batch[0]

    def loss(self, outputs: Any, batch: Any) -> torch.Tensor | Mapping[str, torch.Tensor]:
        """A value for each sample, (n,), or a dict of such terms, which are added.

        A term is the sum of its values over the global batch, divided by the sum of its `weights`.
        """
        raise self._missing("loss(self, outputs, batch)", "a value for each sample")

    def step(self, model: torch.nn.Module, batch: Any) -> Any:
        """In place of `inputs` and `loss`, for a loss that calls the model itself. Not for `pipeline` and `domain`.

        It may use autograd also in evaluations. `metrics` gets its result as the outputs, which may be a pair of the
        loss and a dict of other results. In a dict of terms, detached tensors of other shapes are such results too.
        """
        return self.loss(model(self.inputs(batch)), batch)

    def weights(self, batch: Any) -> torch.Tensor | Mapping[str, torch.Tensor]:
        """How much each sample counts, (n,), such as its real tokens; or a dict for some terms and metrics. Default: 1.

        Values are not multiplied by them.
        """
        return {}

    def metrics(self, outputs: Any, batch: Any) -> Mapping[str, torch.Tensor]:
        """Further values for each sample, by name, which are averaged like terms, and only reported."""
        return {}

    def derived_metrics(self, means: Mapping[str, float]) -> Mapping[str, float]:
        """Figures that are computed from the means of the loss and the metrics, such as a root or a perplexity."""
        return {}

    def metric_inputs(self, outputs: Any, batch: Any) -> tuple[Any, ...]:
        """The logits or values, and the targets, for `training.metrics` and `metric_objects`: see docs/metrics.md.

        Default: `outputs` or `outputs["logits"]`, and `batch[1]`. A list `self.class_names` names the classes.
        """
        if not isinstance(batch, tuple | list):
            raise TypeError(f"a batch is a {type(batch).__name__}, and no pair of inputs and targets")
        return outputs["logits"] if isinstance(outputs, Mapping) else outputs, batch[1]

    def metric_objects(self) -> Mapping[str, Any]:
        """Metrics of torchmetrics by name. Each evaluation updates them with `metric_inputs`, and reports them."""
        return {}

    def collate(self, samples: list[Any]) -> Any:
        """The batch of these samples. Default: torch's `default_collate`."""
        from torch.utils.data import default_collate

        return default_collate(samples)

    def optimizer(self, model: torch.nn.Module) -> Any:
        """A torch optimizer, or a list of several. Default: None, for that of the section `optimizer`."""
        return None

    def schedule(self, optimizer: Any, total_steps: int) -> Any:
        """A scheduler of torch, whose `step()` is called after each step. Default: None, for the section `schedule`."""
        return None

    def callbacks(self) -> Sequence[Callback]:
        """They are called in this order."""
        return ()

    def read_data(self, path: str) -> Any:
        """The torch Dataset for `--data` of `hpctrain evaluate` and `predict`. It is called after `datasets`."""
        raise self._missing("read_data(self, path)", "the Dataset for --data")

    def prediction_columns(self, outputs: Any, batch: Any) -> Any:
        """What `hpctrain predict` writes: a tensor or a list with an entry for each sample, or a dict of such columns.

        Default: the outputs.
        """
        return outputs

    def prediction_step(self, model: torch.nn.Module, batch: Any) -> Any:
        """In place of `prediction_columns`, for predictions that call the model themselves, such as sampling."""
        from hpctrain.torch_support.tracing.torch_pytree import call_with

        return self.prediction_columns(call_with(model, self.inputs(batch)), batch)

    def _missing(self, method: str, result: str) -> ModelError:
        return ModelError(f"the task {type(self).__name__} needs a method {method} that returns {result}")


class Callback:
    """Base class of what `Task.callbacks` returns; it does nothing.

    All ranks call each method, between two steps, with the distributed model. So it may use `hpctrain.predict` and
    `hpctrain.consensus`, as well as `run.log`, `run.save` and `run.stop`. A callback with `state_dict()` and
    `load_state_dict()` is part of each checkpoint.

    With asynchronous strategies each rank calls `on_step` at its own pace, with the means that it knows, so that method
    must not communicate. Ranks meet for the others, in which `consensus` works, and `predict` does not.
    """

    def on_start(self, run: Run, model: Any) -> None:
        """Before the first step of each start, after a checkpoint has been loaded."""

    def on_step(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """After each step, with its means over the global batch: "loss", "learning_rate", and so on."""

    def on_evaluate(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """After each evaluation, with its means over the validation data: "test_loss", and so on."""

    def on_end(self, run: Run, model: Any) -> None:
        """After the last evaluation of a run that is complete."""


def overrides(task: Task | type[Task], method: str) -> bool:
    """Whether the task defines this method itself."""
    found = getattr(task, method)
    return getattr(found, "__func__", found) is not getattr(Task, method)


def class_names_of(task: Task) -> list[str] | None:
    """Return its optional list `class_names`."""
    import numpy as np

    names = getattr(task, "class_names", None)
    return [*map(str, names)] if isinstance(names, list | tuple | np.ndarray) else None


def saved_state(task: Task) -> Any:
    """Return the result of its optional `state_dict`; None if it has none."""
    state_dict = getattr(task, "state_dict", None)
    return state_dict() if state_dict else None


def has_state(task: Task) -> bool:
    """Return whether it has the optional `state_dict`."""
    return hasattr(task, "state_dict")


def load_state(task: Task, read: Callable[[], Any]) -> None:
    """Call its optional `load_state_dict` with the result of `read`."""
    if load := getattr(task, "load_state_dict", None):
        load(read())


def arguments_of(task: Task) -> dict[str, str]:
    """Those with which it was created: see `describe_arguments`."""
    return dict(vars(task).get(_ARGUMENTS, {}))
