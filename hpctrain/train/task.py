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
    """Base class for your model, data and loss. hpctrain runs the training loop.

    Define `model`, `datasets` and `loss`. All other methods are optional. Then pass the task to `hpctrain.fit`, or name
    its class in the setting `task.factory` of a job file. The guide is docs/tasks.md.

    Every rank creates its own task. A method that takes a batch gets the samples of that rank, on the device of the
    model. If training changes attributes of the task, define `state_dict()` and `load_state_dict()`, so that each
    checkpoint saves them.

    Example:
        class Classifier(hpctrain.Task):
            def model(self):
                return torch.nn.Linear(4, 2)

            def datasets(self):
                generator = torch.Generator().manual_seed(0)
                return torch.utils.data.random_split(dataset, [48, 16], generator)

            def loss(self, outputs, batch):
                x, y = batch
                return torch.nn.functional.cross_entropy(outputs, y, reduction="none")

        hpctrain.fit(Classifier(), "training.epochs=2")
    """

    def __new__(cls, /, *arguments: Any, **options: Any) -> Self:
        """Create a task, and remember its arguments, by which `fit` tells the runs of one class apart."""
        from hpctrain.train.task_arguments import describe_arguments  # NumPy must wait for the number of threads

        if (arguments or options) and cls.__init__ is object.__init__:
            raise TypeError(f"{cls.__name__}() takes no arguments")
        task = super().__new__(cls)
        vars(task)[_ARGUMENTS] = describe_arguments(cls, arguments, options)
        return task

    def model(self) -> torch.nn.Module:
        """Create the model. Every task must define this method.

        hpctrain seeds the random generators with `run.seed` before the call. Afterwards it moves the model to the
        device, and distributes it.

        Returns:
            A new torch module, on the CPU.

        Example:
            class Deeper(Classifier):  # Classifier is in the example of Task
                def model(self):
                    return torch.nn.Sequential(
                        torch.nn.Linear(4, 32), torch.nn.ReLU(), torch.nn.Linear(32, 2)
                    )

            hpctrain.fit(Deeper(), "training.epochs=1")
        """
        raise self._missing("model(self)", "a torch module")

    def datasets(self) -> tuple[Any, Any]:
        """Create the data sets for training and for validation. Every task must define this method.

        Every rank must return the same, whole data sets. hpctrain gives each rank its part of each batch.

        Returns:
            A pair of torch Datasets, `(training, validation)`. The second may be None. Each may be an IterableDataset.

        Example:
            class WithoutValidation(Classifier):  # Classifier is in the example of Task
                def datasets(self):
                    return dataset, None

            hpctrain.fit(WithoutValidation(), "training.epochs=1")
        """
        raise self._missing("datasets(self)", "(training, validation)")

    def loader_options(self, dataset: Any) -> Mapping[str, Any]:
        """Choose how the training samples are drawn, for example with a sampler.

        Args:
            dataset: the training data that `datasets` has returned.

        Returns:
            A dict with any of the keys "sampler", "batch_sampler", "cost" and "worker_init_fn". They mean the same as
            the arguments of `Run.loader`: see docs/samplers.md. Default: an empty dict.

        Example:
            class Balanced(Classifier):  # Classifier is in the example of Task
                def loader_options(self, dataset):
                    labels = torch.stack([label for _, label in dataset])
                    weights = 1 / labels.bincount()[labels]
                    sampler = torch.utils.data.WeightedRandomSampler(weights, len(dataset))
                    return {"sampler": sampler}

            hpctrain.fit(Balanced(), "training.epochs=1")
        """
        return {}

    def inputs(self, batch: Any) -> Any:
        """Select the inputs of the model from a batch.

        By default they are `batch[0]`. If your batches are not tuples or lists, you must define this method.

        Args:
            batch: the samples of this rank, as `collate` has combined them.

        Returns:
            What the model is called with: a tensor, a tuple of arguments, or a dict of keyword arguments.

        Example:
            class Clipped(Classifier):  # Classifier is in the example of Task
                def inputs(self, batch):
                    x, y = batch
                    return x.clamp(-3, 3)

            hpctrain.fit(Clipped(), "training.epochs=1")
        """
        if not isinstance(batch, tuple | list):
            raise self._missing("inputs(self, batch)", f"the arguments of the model, from a {type(batch).__name__}")
        return batch[0]

    def loss(self, outputs: Any, batch: Any) -> torch.Tensor | Mapping[str, torch.Tensor]:
        """Compute the loss of each sample. Every task must define this method, or else `step`.

        Do not average over the samples. hpctrain adds up the values over the global batch, and divides the sum by the
        number of samples, or by the sum of `weights` if the task defines them.

        Args:
            outputs: what the model has returned for `inputs(batch)`.
            batch: the samples of this rank.

        Returns:
            A tensor of shape (samples,), or a dict of such tensors, which are called terms. The loss is the sum of the
            terms, and each term is also reported under its name.

        Example:
            class TwoTerms(Classifier):  # Classifier is in the example of Task
                def loss(self, outputs, batch):
                    x, y = batch
                    error = torch.nn.functional.cross_entropy(outputs, y, reduction="none")
                    return {"error": error, "penalty": 0.01 * outputs.square().mean(1)}

            hpctrain.fit(TwoTerms(), "training.epochs=1")
        """
        raise self._missing("loss(self, outputs, batch)", "a value for each sample")

    def step(self, model: torch.nn.Module, batch: Any) -> Any:
        """Call the model and compute the loss of each sample, in place of `inputs` and `loss`.

        Define it if the loss calls the model several times, or needs derivatives of the outputs. It may use autograd in
        a validation too. Do not call `backward()` or the optimizer. A task with `step` cannot use a pipeline, or split
        each sample among ranks (domain parallelism).

        Args:
            model: the model to call.
            batch: the samples of this rank.

        Returns:
            The losses, in the same form as from `loss`. To pass further results to `metrics`, return a pair: the
            losses, and a dict of these results. A dict of terms may also hold a further result, if that result is a
            detached tensor and does not have one value for each sample. `metrics` gets the whole return value as its
            `outputs`.

        Example:
            class Symmetric(Classifier):  # Classifier is in the example of Task
                def step(self, model, batch):
                    x, y = batch
                    outputs = model(x) - model(-x)
                    return torch.nn.functional.cross_entropy(outputs, y, reduction="none")

            hpctrain.fit(Symmetric(), "training.epochs=1")
        """
        return self.loss(model(self.inputs(batch)), batch)

    def weights(self, batch: Any) -> torch.Tensor | Mapping[str, torch.Tensor]:
        """Say how much each sample counts in a mean, such as its number of real tokens. By default each sample counts
        1.

        A mean is the sum of the values over the global batch, divided by the sum of these weights. The values are not
        multiplied by the weights. For a mean over tokens, return each sample's sum from `loss`, and its number of
        tokens from here.

        Args:
            batch: the samples of this rank.

        Returns:
            A tensor of shape (samples,), which applies to all terms of the loss and to all `metrics`. Or a dict of such
            tensors, by the names of the terms and metrics that they apply to. Weights must be finite and at least 0.

        Example:
            class Weighted(Classifier):  # Classifier is in the example of Task
                def weights(self, batch):
                    return torch.where(batch[1] == 1, 3.0, 1.0)  # class 1 counts 3 times

                def loss(self, outputs, batch):
                    return super().loss(outputs, batch) * self.weights(batch)

            hpctrain.fit(Weighted(), "training.epochs=1")
        """
        return {}

    def metrics(self, outputs: Any, batch: Any) -> Mapping[str, torch.Tensor]:
        """Compute further values for each sample, which are reported but not trained on.

        hpctrain averages them like the loss, in training and in validation. A validation reports "accuracy" as
        "test_accuracy".

        Args:
            outputs: what the model has returned, or the result of `step` if the task defines that.
            batch: the samples of this rank.

        Returns:
            A dict of tensors of shape (samples,), with the same names for every batch. Default: an empty dict.

        Example:
            class WithAccuracy(Classifier):  # Classifier is in the example of Task
                def metrics(self, outputs, batch):
                    x, y = batch
                    return {"accuracy": outputs.argmax(1) == y}

            hpctrain.fit(WithAccuracy(), "training.epochs=1")
        """
        return {}

    def derived_metrics(self, means: Mapping[str, float]) -> Mapping[str, float]:
        """Compute figures from the means of the loss and the metrics, such as a root mean square or a perplexity.

        Args:
            means: the means over all ranks, by name: "loss", the terms of the loss, and the results of `metrics`.

        Returns:
            A dict of numbers, which are reported with the means. Default: an empty dict.

        Example:
            class WithPerplexity(Classifier):  # Classifier is in the example of Task
                def derived_metrics(self, means):
                    return {"perplexity": np.exp(means["loss"])}

            hpctrain.fit(WithPerplexity(), "training.epochs=1")
        """
        return {}

    def metric_inputs(self, outputs: Any, batch: Any) -> tuple[Any, ...]:
        """Select the predictions and targets for the metrics of `metric_objects` and of the setting `training.metrics`.

        Only some ranks call it, so it must not communicate. To name the classes in reports, give the task a list
        `class_names`. The guide is docs/metrics.md.

        Args:
            outputs: what the model has returned, or the result of `step` if the task defines that.
            batch: the samples of this rank.

        Returns:
            A pair: the logits or predicted values, and the targets. Default: `outputs`, or `outputs["logits"]` of a
            dict, and `batch[1]`.

        Example:
            class Shifted(Classifier):  # Classifier is in the example of Task
                def metric_inputs(self, outputs, batch):
                    prior = torch.tensor([0.9, 0.1], device=outputs.device)
                    return outputs + prior.log(), batch[1]

            hpctrain.fit(Shifted(), "training.epochs=1", "training.metrics=[f1]")
        """
        if not isinstance(batch, tuple | list):
            raise TypeError(f"a batch is a {type(batch).__name__}, and no pair of inputs and targets")
        return outputs["logits"] if isinstance(outputs, Mapping) else outputs, batch[1]

    def metric_objects(self) -> Mapping[str, Any]:
        """Add metrics of torchmetrics to each validation.

        hpctrain updates each metric with the result of `metric_inputs`, and merges the metrics of all ranks. It reports
        "kappa" as "test_kappa".

        Returns:
            A dict of torchmetrics objects by name. Default: an empty dict.

        Example:
            import torchmetrics

            class WithKappa(Classifier):  # Classifier is in the example of Task
                def metric_objects(self):
                    return {"kappa": torchmetrics.CohenKappa("multiclass", num_classes=2)}

            hpctrain.fit(WithKappa(), "training.epochs=1")
        """
        return {}

    def collate(self, samples: list[Any]) -> Any:
        """Combine samples into a batch, like the `collate_fn` of torch's DataLoader.

        Define it to pad samples of different lengths, for example. It must not drop samples.

        Args:
            samples: a list of this rank's samples, each as the data set returns it.

        Returns:
            The batch, which `inputs`, `loss` and `metrics` get. Default: the result of torch's `default_collate`.

        Example:
            class Stacked(Classifier):  # Classifier is in the example of Task
                def collate(self, samples):
                    x, y = zip(*samples)
                    return torch.stack(x), torch.stack(y)

            hpctrain.fit(Stacked(), "training.epochs=1")
        """
        from torch.utils.data import default_collate

        return default_collate(samples)

    def optimizer(self, model: torch.nn.Module) -> Any:
        """Create your own optimizer, in place of the optimizer that the settings describe.

        The settings of the section `schedule` still scale its learning rates, unless the task defines `schedule` too.

        Args:
            model: the model, before it is distributed.

        Returns:
            A torch optimizer, or a list of several. With the default, None, hpctrain creates the optimizer from the
            section `optimizer` of the settings.

        Example:
            class WithAdamW(Classifier):  # Classifier is in the example of Task
                def optimizer(self, model):
                    return torch.optim.AdamW(model.parameters(), lr=0.01)

            hpctrain.fit(WithAdamW(), "training.epochs=1")
        """
        return None

    def schedule(self, optimizer: Any, total_steps: int) -> Any:
        """Create your own learning-rate scheduler, in place of the schedule that the settings describe.

        hpctrain calls the scheduler's `step()` after each training step, and saves the scheduler in checkpoints. A
        `ReduceLROnPlateau` is stepped after each validation instead, with the validation loss.

        Args:
            optimizer: the optimizer of the run, or the list that the method `optimizer` has returned.
            total_steps: the number of steps of the whole run.

        Returns:
            A torch scheduler, or a list of several. With the default, None, the learning rate follows the section
            `schedule` of the settings.

        Example:
            class Cosine(Classifier):  # Classifier is in the example of Task
                def schedule(self, optimizer, total_steps):
                    return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)

            hpctrain.fit(Cosine(), "training.epochs=2")
        """
        return None

    def callbacks(self) -> Sequence[Callback]:
        """Create the callbacks that run your own code between training steps.

        Returns:
            A list of `Callback` objects, which are called in this order. Default: no callbacks.

        Example:
            class Greeting(hpctrain.Callback):
                def on_start(self, run, model):
                    run.note(f"writing to {run.dir}")

            class WithGreeting(Classifier):  # Classifier is in the example of Task
                def callbacks(self):
                    return [Greeting()]

            hpctrain.fit(WithGreeting(), "training.epochs=1")
        """
        return ()

    def read_data(self, path: str) -> Any:
        """Read other data, for `hpctrain evaluate --data PATH` and `hpctrain predict --data PATH`.

        Only the option `--data` needs this method. It is called after `datasets`.

        Args:
            path: the value of `--data`.

        Returns:
            A torch Dataset.
        """
        raise self._missing("read_data(self, path)", "the Dataset for --data")

    def prediction_columns(self, outputs: Any, batch: Any) -> Any:
        """Choose what `hpctrain predict` writes for each sample.

        Args:
            outputs: what the model has returned for `inputs(batch)`.
            batch: the samples of this rank.

        Returns:
            A tensor or a list with an entry for each sample, or a dict of such columns by name. Default: `outputs`.

        Example:
            class Labels(Classifier):  # Classifier is in the example of Task
                def prediction_columns(self, outputs, batch):
                    return {"label": outputs.argmax(1), "scores": outputs.softmax(1)}

            result = hpctrain.fit(Labels(), "training.epochs=1")
            trained = hpctrain.load_model(result.dir, task=Labels())
            print(trained.predict([dataset[0], dataset[1]])["label"])
        """
        return outputs

    def prediction_step(self, model: torch.nn.Module, batch: Any) -> Any:
        """Call the model and compute the predictions, in place of `prediction_columns`.

        Define it if a prediction calls the model several times, as in sampling. Predictions never call `step`. By
        default they call the model once, with `inputs(batch)`.

        Args:
            model: the model to call.
            batch: the samples of this rank.

        Returns:
            The same as `prediction_columns`.

        Example:
            class Symmetric(Classifier):  # Classifier is in the example of Task
                def prediction_step(self, model, batch):
                    x, y = batch
                    return (model(x) - model(-x)).argmax(1)

            result = hpctrain.fit(Symmetric(), "training.epochs=1")
            trained = hpctrain.load_model(result.dir, task=Symmetric())
            print(trained.predict([dataset[0], dataset[1]]))
        """
        from hpctrain.torch_support.tracing.torch_pytree import call_with

        return self.prediction_columns(call_with(model, self.inputs(batch)), batch)

    def _missing(self, method: str, result: str) -> ModelError:
        return ModelError(f"the task {type(self).__name__} needs a method {method} that returns {result}")


class Callback:
    """Base class for your own code that runs between the training steps of a task.

    Override the methods that you need, and return the callback from `Task.callbacks`. Every rank calls each method, so
    a method may use `hpctrain.predict` and `hpctrain.consensus`. It may also call `run.log`, `run.save` and `run.stop`.
    If a callback has state, such as a counter, define `state_dict()` and `load_state_dict()`, so that each checkpoint
    saves it.

    With an asynchronous strategy, such as hogwild, the ranks do not wait for each other. Each rank then calls `on_step`
    at its own pace, with the means that this rank knows, so `on_step` must not communicate. With such a strategy, the
    other methods may use `consensus`, but not `predict`.
    """

    def on_start(self, run: Run, model: Any) -> None:
        """Called before the first step, and again at each resume, after the checkpoint has been loaded.

        Args:
            run: the `Run` of the job.
            model: the distributed model.

        Example:
            class ShowStart(hpctrain.Callback):
                def on_start(self, run, model):
                    run.note(f"starting after step {run.num_steps}")

            class MyTask(Classifier):  # Classifier is in the example of Task
                def callbacks(self):
                    return [ShowStart()]

            hpctrain.fit(MyTask(), "training.epochs=1")
        """

    def on_step(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """Called after each training step.

        Args:
            run: the `Run` of the job.
            model: the distributed model.
            metrics: the figures of this step by name: "learning_rate", and the means over the global batch of "loss"
                and of the task's metrics.

        Example:
            class SaveIfHigh(hpctrain.Callback):
                def on_step(self, run, model, metrics):
                    if metrics["loss"] > 10:
                        run.save()

            class MyTask(Classifier):  # Classifier is in the example of Task
                def callbacks(self):
                    return [SaveIfHigh()]

            hpctrain.fit(MyTask(), "training.epochs=1")
        """

    def on_evaluate(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """Called after each validation. The model is in training mode again.

        Args:
            run: the `Run` of the job.
            model: the distributed model.
            metrics: the results on the validation data by name, such as "test_loss".

        Example:
            class StopIfGood(hpctrain.Callback):
                def on_evaluate(self, run, model, metrics):
                    if metrics["test_loss"] < 0.1:
                        run.stop()

            class MyTask(Classifier):  # Classifier is in the example of Task
                def callbacks(self):
                    return [StopIfGood()]

            hpctrain.fit(MyTask(), "training.epochs=2")
        """

    def on_end(self, run: Run, model: Any) -> None:
        """Called when the run is complete, after its last validation. A run that stops for a later resume does not call
        it.

        Args:
            run: the `Run` of the job.
            model: the distributed model.

        Example:
            class SaveWeights(hpctrain.Callback):
                def on_end(self, run, model):
                    weights = hpctrain.state_dict(model)  # on every rank
                    if run.world.rank == 0:
                        torch.save(weights, run.dir / "weights.pt")

            class MyTask(Classifier):  # Classifier is in the example of Task
                def callbacks(self):
                    return [SaveWeights()]

            hpctrain.fit(MyTask(), "training.epochs=1")
        """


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
