"""The probes of tasks. One of `task.kind` makes its samples up, and needs no corpus. A user's code gets real ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from copy import copy
from dataclasses import replace
from functools import cached_property, partial
from math import inf
from typing import Any, TypeVar, cast

import numpy as np
import torch
from torch.jit import ScriptModule

from hpctrain.arrays.nest import map_arrays
from hpctrain.base.own_modules import is_library
from hpctrain.data.batch import Batch
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.torch_support.reachable import is_dataset, own_generators_kept, reached_from
from hpctrain.torch_support.torch_user_state import state_kept
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor
from hpctrain.train.canary.probe import (
    FIRST,
    GIVEN_TOLERANCE,
    MOST_SAMPLES,
    NotComputedError,
    Probe,
    ProbeSamples,
    SkippedError,
    agreed,
    error_factors,
    origins_of,
    unnoticed,
)
from hpctrain.train.canary.sketch import Sketches, relative_errors, sketch_arrays, sketch_patterns
from hpctrain.train.canary.torch_step_check import first_calls
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.task import Task, arguments_of, class_names_of, overrides, saved_state
from hpctrain.train.task_kind import IncludedTask
from hpctrain.train.tasks.torch_batch_copy import copied
from hpctrain.train.tasks.torch_factory_task import FactoryTask
from hpctrain.train.tasks.torch_step_graph import StepGraph
from hpctrain.train.tasks.torch_task_data import TaskData, task_samples
from hpctrain.train.tasks.torch_task_engine import upcast
from hpctrain.train.tasks.torch_task_model import seeded
from hpctrain.train.tasks.torch_task_samples import CollatedBatch, TaskBatch, TaskSamples

T = TypeVar("T")

_NUM_COMPUTED = 2
_MOST_TRAINED = 8  # samples that are sketched
_GIVEN_SUMS = 2  # too few to recover the samples from
_PATTERN_TOLERANCE = 1e-4
_NUM_READS = 8
_MOST_ATTRIBUTES = 64


class _TorchProbe(Probe):
    def shaken(self, batch: Batch, size: float, draw: int) -> Batch:
        """Whole numbers stay, because they may be masks or labels."""

        def shake(tensor: torch.Tensor) -> torch.Tensor:
            if not tensor.is_floating_point() or tensor.layout != torch.strided or tensor.is_nested:
                return tensor
            factors = torch.as_tensor(error_factors(tensor.shape, size, draw)).to(tensor)
            return torch.where(tensor == tensor.round(), tensor, tensor * factors)

        batch = cast(CollatedBatch, batch)
        return replace(batch, collated=each_tensor(batch.collated, shake), epoch=draw)

    def _of_rank_0(self, sketch: Callable[[], T]) -> T:
        mine = agreed(self.ranks, sketch)
        return self.ranks.once(lambda: mine)


class IncludedProbe(_TorchProbe):
    """For a task of `task.kind`."""

    def __init__(self, task: IncludedTask, origins: dict[str, str], ranks: RankGroup) -> None:
        super().__init__(origins, ranks)
        self.facts = task.canary_facts
        self._compared = task.canary_outputs
        self._samples = task_samples(task.canary_samples(), task.collate, seed=0, rank=0, workers=0, prefetch=0)

    def choose(self, most: int) -> tuple[str, list[int]]:
        """All of them, because they are short."""
        return super().choose(len(self._samples))

    def read(self, entry: Mapping[str, Any], draw: int = 0) -> ProbeSamples:
        """`draw` seeds random transforms."""
        ids = entry["ids"]
        batch = agreed(self.ranks, lambda: self._samples.batch(np.array(ids), len(ids), draw))
        return ProbeSamples(batch, {"given": self._of_rank_0(lambda: _sketch_given(batch))})

    def prepared_otherwise(self, entry: Mapping[str, Any], samples: ProbeSamples, names: list[str]) -> list[str]:
        """The samples are always the same, but another version of a library may draw other masks for them."""
        for draw in range(1, _NUM_READS + 1):
            again = self.read(entry, draw).sketches["given"]
            names = [name for name in names if again.get(name) == samples.sketches["given"][name]]
        return names

    def compared(self, computed: SampleOutputs) -> Any:
        """See `IncludedTask.canary_outputs`."""
        return self._compared(computed.outputs, computed.targets)


class UserProbe(_TorchProbe):
    """For a user's task, and for `model.factory`.

    The model gets the samples with which a start tries it, because no process survives a bad index on a GPU. Besides
    these "given" samples it sketches the "inputs" that a `step` makes of them.
    """

    task: Task
    format = 4

    def __init__(
        self,
        task: Task,
        module: Any,
        data: TaskData | FactoryTask,
        prepare: Callable[[Any], Any],
        origins: dict[str, str],
        ranks: RankGroup,
        *,
        is_divided: bool,
        is_single: bool,
        is_training: bool,
        changes_data: bool,
    ) -> None:
        """All ranks. `prepare` gives a batch the device and the dtype of the model. `is_single`: it gets one sample."""
        super().__init__(origins, ranks, _why_not_called(module, is_divided))
        self.task, self._module, self._data = task, module, data
        self._has_step, self._layer = overrides(task, "step"), module
        self._prepare, self._graph = prepare, StepGraph()
        self._initial = self.attributes()
        self.arguments = arguments_of(task)
        if isinstance(data, TaskData) and (names := class_names_of(data.task)) is not None:
            self.facts["the task's class_names"] = names
        self._first: ProbeSamples | None = None
        self._failure: NotComputedError | None = None
        self._is_training = is_training
        self._obstacle = "a Dataset that it changes" if changes_data and is_training else ""
        self._trained: dict[str, Any] | None = None
        self._ids = [*range(_NUM_COMPUTED)]
        if is_single and (isinstance(data, FactoryTask) or 1 in data.train.examples):
            self._ids = [0]
        try:
            self._first = self._first_samples(len(self._ids))
        except NotComputedError as reason:
            self._failure = type(reason)(str(reason))  # its traceback would keep the batches

    def _first_samples(self, size: int, *, is_old_format: bool = False) -> ProbeSamples:
        """Formats 2 and 3 have sketched four samples, read the computed ones again, and called `step` in any mode."""
        if is_old_format:
            given, batch = self._read_first(MOST_SAMPLES), self._read_first(size)
        elif isinstance(self._data, TaskData) and all(self.ranks.gather(size in self._data.train.examples)):
            given = batch = self._data.train.examples[size]
        else:
            given = batch = self._read_first(size)
        samples = ProbeSamples(batch, {"given": self._of_rank_0(lambda: _sketch_given(given))})
        self._first = self._first or samples  # the data can be compared even if `step` cannot be called
        if not self._has_step or self._failure:
            return samples
        with nullcontext() if is_old_format else _flagged_for_evaluation(self._module):
            return self._as_in_step(samples)

    def _read_first(self, size: int) -> CollatedBatch:
        if isinstance(self._data, FactoryTask):
            return agreed(self.ranks, partial(self._data.first, size))
        return self._read(self._data.train, [number % len(self._data.train) for number in range(size)])

    def _read(self, samples: TaskSamples, ids: list[int], epoch: int = 0, indices: Any = None) -> CollatedBatch:
        """Reading may change a user's data set, so only later commands do it."""
        if self._is_training:
            raise SkippedError("its canary has other samples than this start reads")
        by_id = dict(zip(ids, indices or ids, strict=True))
        with own_generators_kept([samples.reader.dataset, self.task.collate]):
            batch = agreed(self.ranks, lambda: samples.batch(np.array(ids), len(ids), epoch, indices=by_id))
        return replace(batch, collated=copied(batch.collated))

    def on_batch(self, batch: Batch) -> None:
        """Two samples have no pattern, so the first micro-batch of a start stands in for them."""
        if self._trained is not None or self.ranks.rank or not isinstance(batch, TaskBatch):
            return
        self._trained = {}
        with suppress(Exception):  # a sampler may give indices that are no numbers
            part = batch.parts[0]
            ids = part.ids.tolist()
            indices = [int(part.indices[number]) for number in ids] if part.indices else None
            self._trained = {"ids": ids, "epoch": part.epoch, "indices": indices, **_sketch_trained(part)[0]}

    def _as_in_step(self, samples: ProbeSamples) -> ProbeSamples:
        """Replace the batch by the arguments with which `step` first calls the model, or a part of it."""
        with self.kept(self.task, vars(samples.batch)):
            step = partial(self.task.step, self._module, agreed(self.ranks, lambda: self._prepared(samples.batch)))
            layers = {
                name: layer for name, layer in self._module.named_modules() if not isinstance(layer, ScriptModule)
            }
            name, args, kwargs = agreed(self.ranks, lambda: first_calls(step, layers, most=1)[0])
        self._layer = layers[name]
        numbers = [np.array([value]) for value in (*args, *kwargs.values()) if isinstance(value, int | float)]
        inputs = self._of_rank_0(lambda: sketch_arrays({name: (args, kwargs, numbers)}, [0, 1], 2, length=1))
        batch = replace(cast(CollatedBatch, samples.batch), collated=(args, kwargs))
        return ProbeSamples(batch, {**samples.sketches, "inputs": inputs})

    def choose(self, most: int) -> tuple[str, list[int]]:
        """See `Probe`."""
        return FIRST, self._ids

    def read(self, entry: Mapping[str, Any]) -> ProbeSamples:
        """Format 1 has other kinds of samples, which are noise for a factory. Of a `step` it has the losses."""
        kind, ids = entry["kind"], entry["ids"]
        if kind == FIRST:
            if self._first is None:
                raise copy(cast(NotComputedError, self._failure))
            is_old_format = entry.get("has_four_samples", False)  # an entry that is being recorded lacks it
            if is_old_format or ids != self._ids:
                return self._first_samples(min(len(ids), _NUM_COMPUTED), is_old_format=is_old_format)
            return replace(self._first, sketches={**self._first.sketches, "trained": self._trained or {}})
        if self._has_step or isinstance(self._data, FactoryTask):
            raise SkippedError("its canary is of an earlier version")
        samples = self._data.test if kind == "validation" else self._data.train
        if samples is None or max(ids) >= len(samples):
            raise NotComputedError(f"there is no {kind} sample {max(ids):,} any more")
        batch = self._read(samples, ids)
        return ProbeSamples(batch, {"given": self._of_rank_0(lambda: _sketch_given(batch))})

    def prepared_otherwise(self, entry: Mapping[str, Any], samples: ProbeSamples, names: list[str]) -> list[str]:
        """Files come and go, so a position does not identify a sample. Its pattern does."""
        if isinstance(self._data, FactoryTask):  # the checkpoint has its preparation
            raise SkippedError("its first training samples are others")
        before = entry["trained"]
        has_state = saved_state(self.task) is not None  # a later state may scale them on purpose
        if "patterns" not in before or has_state or self._is_training:
            return []
        read = partial(self._read, self._data.train, before["ids"], before["epoch"], before["indices"])
        batches = read(), read()
        (present, distinctive), (again, _) = self._of_rank_0(lambda: [*map(_sketch_trained, batches)])
        errors = relative_errors(before["patterns"], present["patterns"])
        same = {name for name, error in errors.items() if error < _PATTERN_TOLERANCE}
        if same.isdisjoint(distinctive):
            return []
        errors = relative_errors(before["given"], present["given"])
        names = [name for name in names if name in same and errors.get(name, 0.0) > GIVEN_TOLERANCE]
        return [name for name in names if present["given"][name] == again["given"].get(name)]

    def compute(self, batch: Batch) -> list[SampleOutputs]:
        """Call the model for an evaluation."""
        with _flagged_for_evaluation(self._module), torch.set_grad_enabled(self._has_step):
            forward = partial(seeded, batch.epoch, lambda: self._forward(self._prepared(batch)))
            outputs = self._graph.call(forward) if self._has_step else forward()
        return [SampleOutputs(batch.ids, upcast(outputs), None)]

    def _forward(self, collated: Any) -> Any:
        if self._has_step:
            return self._layer(*collated[0], **collated[1])
        return call_with(self._module, self.task.inputs(collated))

    def _prepared(self, batch: Batch) -> Any:
        return self._prepare(copied(cast(CollatedBatch, batch).collated))

    def attributes(self) -> dict[str, float]:
        """See `Probe`."""
        present: dict[str, Any] = {}
        for holder in [*reversed(type(self.task).__mro__), self.task]:
            present |= vars(holder)
        numbers = [(name, value) for name, value in present.items() if isinstance(value, int | float)]
        return {name: value for name, value in numbers[:_MOST_ATTRIBUTES] if abs(value) < inf}

    def annealed(self) -> list[str]:
        """See `Probe`."""
        numbers = self.attributes().items()
        return [name for name, value in numbers if isinstance(value, float) and self._initial.get(name, value) != value]

    @contextmanager
    def kept(self, *more: Any) -> Iterator[None]:
        """See `Probe`."""
        if self._why_skipped:
            raise SkippedError(self._why_skipped)
        if self._failure:
            raise copy(self._failure)
        used = [*self._module.modules(), self._first and vars(self._first.batch), *more]
        if overrides(self.task, "inputs"):
            used.append(self.task.inputs)

        def agree(obstacle: str) -> str:
            """It is also a barrier: ranks of a node share their weights, so none may still be updating them."""
            return next(filter(None, self.ranks.gather(obstacle or self._obstacle)), "")

        with unnoticed(), state_kept(used, seeds=True, agree=agree, is_data=self._is_data) as obstacle:
            if obstacle:
                raise SkippedError(f"its code can reach {obstacle}, whose state could not be restored")
            yield

    def _is_data(self, value: Any) -> bool:
        """Only the task's data are left alone. Another Dataset may be a replay buffer, which `forward` fills."""
        return is_dataset(value) and id(value) in self._ids_in_data

    @cached_property
    def _ids_in_data(self) -> set[int]:
        datasets = self._data.indexed_by_user if isinstance(self._data, TaskData) else []
        return {id(value) for value in reached_from(datasets) if is_dataset(value)}


def probe_of(
    task: Task,
    module: Any,
    data: TaskData | FactoryTask | None,
    prepare: Callable[[Any], Any],
    factory: str,
    ranks: RankGroup = ALONE,
    *,
    is_private: bool = False,
    is_divided: bool = False,
    is_single: bool = False,
    is_training: bool = False,
    changes_data: bool = False,
) -> Probe:
    """All ranks. `data`: those with which the user's code was trained, if at hand. `factory`: `model.factory`."""
    origins = origins_of(module, factory, task)
    if isinstance(task, IncludedTask) and not factory:
        return IncludedProbe(task, origins, ranks)
    if is_private:
        return Probe(origins, ranks, "the training data are private")
    if data is None or isinstance(task, IncludedTask):
        return Probe(origins, ranks, "that needs the samples with which model.factory was trained")
    return UserProbe(
        task,
        module,
        data,
        prepare,
        origins,
        ranks,
        is_divided=is_divided,
        is_single=is_single,
        is_training=is_training,
        changes_data=changes_data,
    )


@contextmanager
def _flagged_for_evaluation(module: torch.nn.Module) -> Iterator[None]:
    """An overridden `eval()` is not called, because it may merge weights."""
    with ExitStack() as modes:
        for layer in module.modules():
            modes.callback(setattr, layer, "training", layer.training)
            layer.training = False
        yield


def _why_not_called(module: Any, is_divided: bool) -> str:
    if is_divided:  # after an exception on one rank, the others would wait for ever
        return "a canary runs no code of a user in a sharded or split model"
    if any(getattr(layer, "max_norm", None) for layer in module.modules()):
        return "an embedding with max_norm changes its weights in each call"
    if not module.training and any(not is_library(type(layer).train.__module__) for layer in module.modules()):
        return "it has its own train(), which may have changed it"
    return ""


def _sketch_given(batch: CollatedBatch) -> Sketches:
    """The targets count too: the task may convert outputs to their units."""
    return sketch_arrays(batch.collated, [*range(len(batch))], len(batch), _GIVEN_SUMS)


def _sketch_trained(batch: CollatedBatch) -> tuple[dict[str, Sketches], list[str]]:
    """Also returns the arrays whose pattern is distinctive."""
    rows = map_arrays(
        copied(batch.collated), lambda array: array[:_MOST_TRAINED] if len(array) == len(batch) else array
    )
    first = replace(batch, ids=batch.ids[:_MOST_TRAINED], collated=rows)
    patterns, distinctive = sketch_patterns(rows, len(first))
    return {"given": _sketch_given(first), "patterns": patterns}, distinctive
