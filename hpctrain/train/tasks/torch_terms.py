"""`LossTerms`: the named values of a task's loss and metrics, as sums that add up over ranks and steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import reduce
from math import isnan, nan
from operator import add
from typing import Any

import torch

from hpctrain.errors import HpctrainError, ModelError
from hpctrain.run.torch_mean import scaled, sum_of_weights, summed
from hpctrain.train.scores.torch_task_scores import example_format
from hpctrain.train.task import Task, overrides
from hpctrain.train.tasks.torch_step_graph import StepGraph

_RESERVED = (
    "step",
    "epoch",
    "samples",
    "seconds",
    "learning_rate",
    "samples_per_second",
    "bytes_sent",
    "gradient_norm",
)
_MAIN = "main_loss"  # a term that is called "loss", besides others
_DROPPED = (
    "a batch for which {}() has {} values, from {} samples. It must not drop samples: let the Dataset return another "
    "one in place of an unreadable sample, or a stand-in whose loss and weights() are 0"
)


class LossTerms:
    """Each term and metric has two sums: of its values, and of its weights.

    Attributes:
        names: of the sums, "loss" first: what is differentiated, times the number of samples of the global batch.
        terms: the names of those of the loss.
        has_weights: whether the task defines any.
        example_format: the result of that function.
        failures: the first error of `metrics()` and of `derived_metrics()`, which do not end a run.
    """

    constant_terms: Sequence[str] = ()  # of `step`, without a gradient: they may be meant as results
    changes_data = False  # whether the trial has changed a Dataset
    has_begun_twice = False  # the trial, because `step` takes a derivative
    needs_batch_graph = False  # whether the trial has taken a derivative through a graph that `collate` has made
    graph: StepGraph | None = None  # of `step`, with what its trial has shown

    def __init__(self, task: Task, outputs: Any, batch: Any, num_samples: int) -> None:
        """Finds the names from one batch; with `Task.step`, `outputs` are its result. Raises ModelError."""
        self._task, self._has_step = task, overrides(task, "step")
        self.has_weights = overrides(task, "weights")
        self._has_metrics, self._has_derived = overrides(task, "metrics"), overrides(task, "derived_metrics")
        self.example_format = example_format(task, outputs, batch, num_samples)
        self.failures: dict[str, str] = {}
        self._figures: list[str] = []
        self._derived: dict[str, float] = {}
        terms, metrics = self._values(outputs, batch, num_samples)
        self.terms, self._figures = [*terms], [*terms, *metrics]
        is_trained = self._has_step and any(values.requires_grad for values in terms.values())
        self.constant_terms = [name for name, values in terms.items() if is_trained and not values.requires_grad]
        for name in self._figures:
            if name in _RESERVED or (name in metrics and name in ("loss", *terms)):
                raise self._error(
                    "metrics" if name in metrics else "loss", f'a value called "{name}": use another name'
                )
        self.names = ("loss", *(f"{name} {kind}" for name in self._figures for kind in ("sum", "weight")))
        self.weights(batch, num_samples)

    def _values(self, outputs: Any, batch: Any, num_samples: int) -> tuple[dict[str, Any], dict[str, Any]]:
        if self._has_step:
            method, loss = "step", _without_results(outputs, num_samples)
        else:
            method, loss = "loss", self._task.loss(outputs, batch)
        terms = self._checked(method, loss if isinstance(loss, Mapping) else {"loss": loss}, num_samples)
        if not terms:
            raise self._error(method, "an empty dict: return at least one term")
        if not self._has_metrics:
            return terms, {}
        try:
            with torch.no_grad():
                metrics = self._task.metrics(outputs, batch)
        except Exception as error:
            if not self._figures or isinstance(error, HpctrainError):  # before the first step nothing is lost
                raise
            self.failures.setdefault("metrics()", f"{type(error).__name__}: {error}")
            unknown = torch.full((num_samples,), nan, device=next(iter(terms.values())).device)
            metrics = {name: unknown for name in self._figures if name not in terms}
        if not isinstance(metrics, Mapping):
            raise self._error("metrics", f'a {type(metrics).__name__}: return a dict, such as {{"accuracy": is_right}}')
        return terms, self._checked("metrics", metrics, num_samples)

    def _checked(self, method: str, named: Mapping[str, Any], num_samples: int) -> dict[str, Any]:
        for name, values in named.items():
            if not _has_one_each(values, num_samples):
                if overrides(self._task, "collate") and getattr(values, "ndim", 0) == 1 and len(values) < num_samples:
                    raise self._error("collate", _DROPPED.format(method, len(values), num_samples))
                found = f"a tensor of shape {tuple(values.shape)}" if torch.is_tensor(values) else f"{values!r:.40}"
                is_mean = not getattr(values, "ndim", 0)
                advice = 'e.g. with reduction="none"' if is_mean else "e.g. with values.flatten(1).mean(1), or .sum(1)"
                if method == "step" and name != "loss":
                    advice += ". If it is only a result for metrics(), detach() it"
                raise self._error(
                    method,
                    f"{found}{f' as {name}' * (name != 'loss')} for {num_samples} samples: return one value for each "
                    f"sample, of shape ({num_samples},), {advice}",
                )
        return {**named}

    def weights(self, batch: Any, num_samples: int) -> list[Any]:
        """The `sum_of_weights` of each term, and then of each metric. Raises ModelError; on a GPU, `means` may."""
        if not self.has_weights:
            return [float(num_samples)] * len(self._figures)
        given = self._task.weights(batch)
        is_named, sums = isinstance(given, Mapping), {}
        named = given if isinstance(given, Mapping) else {"loss": given}
        for name, weights in self._checked("weights", named, num_samples).items():
            if is_named and name not in self._figures:
                raise self._error("weights", f'weights for "{name}", but there are only {", ".join(self._figures)}')
            sums[name] = sum_of_weights(weights, self._invalid_weights)
        return [sums.get(name if is_named else "loss", float(num_samples)) for name in self._figures]

    def sums(self, outputs: Any, batch: Any, num_samples: int, factors: Sequence[Any]) -> list[Any]:
        """Those of a micro-batch, by `names`. `factors`: of the sum of each term, in the loss."""
        terms, metrics = self._values(outputs, batch, num_samples)
        if {*terms} != {*self.terms} or {*terms, *metrics} != {*self._figures}:
            raise ModelError(
                f"the task {type(self._task).__name__} has returned {', '.join([*terms, *metrics])}, and before "
                f"{', '.join(self._figures)}: return the same names for every batch, in training and in evaluation"
            )
        totals = {name: summed(values) for name, values in {**terms, **metrics}.items()}
        sums: list[Any] = [0.0]
        for name, weight in zip(self._figures, self.weights(batch, num_samples), strict=True):
            sums += totals[name].detach(), weight
        # Each product and each sum is a node for the backward pass, so a single term with the factor 1 gets none.
        parts = [
            totals[name] if type(factor) is float and factor == 1 else scaled(totals[name], factor)
            for name, factor in zip(self.terms, factors, strict=True)
        ]
        sums[0] = reduce(add, parts)
        return sums

    def means(self, sums: Mapping[str, float], num_samples: int) -> dict[str, float]:
        """The loss, its terms if there are several, the metrics, and those derived from them."""
        found = {}
        for name in self._figures:
            total, weight = sums[f"{name} sum"], sums[f"{name} weight"]
            if isnan(weight):
                raise self._invalid_weights("weights that are negative or not finite")
            found[name] = total / weight if weight else 0.0 if num_samples and name in self.terms else nan
        loss = sum(map(found.__getitem__, self.terms))
        if "loss" in found and len(self.terms) > 1:
            found[_MAIN] = found["loss"]
        means = {"loss": loss, **{name: mean for name, mean in found.items() if name != "loss"}}
        if not self._has_derived:
            return means
        try:
            self._derived = {name: float(value) for name, value in self._task.derived_metrics(means).items()}
        except Exception as error:
            if num_samples:
                self.failures.setdefault("derived_metrics()", f"{type(error).__name__}: {error}")
            self._derived = dict.fromkeys(self._derived, nan)
        return {**means, **self._derived}

    def _invalid_weights(self, found: str) -> ModelError:
        return self._error("weights", f"{found}: return finite ones of at least 0")

    def _error(self, method: str, found: str) -> ModelError:
        return ModelError(f"{method}() of the task {type(self._task).__name__} returned {found}")


def _has_one_each(values: Any, num_samples: int) -> bool:
    return torch.is_tensor(values) and values.dim() > 0 and len(values) == values.numel() == num_samples


def _without_results(returned: Any, num_samples: int) -> Any:
    """The loss in what `Task.step` returns: the first of a pair, or the entries of a dict that may be terms."""
    if isinstance(returned, tuple) and len(returned) == 2 and isinstance(returned[1], Mapping):
        return returned[0]
    if not isinstance(returned, Mapping):
        return returned
    terms = {
        name: values
        for name, values in returned.items()
        if name == "loss" or _has_one_each(values, num_samples) or getattr(values, "requires_grad", False)
    }
    return terms or returned
