"""`MetricObjects`: lets the metrics of torchmetrics give the value of all samples, each counted once.

A metric is divided if it was last updated with this rank's part of a batch. Its `compute()` then merges the states of
all ranks. An update with a filler, or with samples that another rank of the replica counts, is undone.

torchmetrics has no hook for updates, and its `dist_sync_fn` is called for each tensor of a list, of which ranks have
different numbers. So its public methods are wrapped until the run ends. Of its private names this needs `_reductions`
and `_defaults`, the arguments of `add_state`, and `_update_count`, `_to_sync` and `_computed`.
"""

from __future__ import annotations

import gc
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import partial, wraps
from itertools import islice
from math import sqrt
from threading import Timer
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from hpctrain.errors import CommunicationError, ModelError
from hpctrain.run.run_state import RunState
from hpctrain.torch_support import patches

MetricState = dict[str, Any]

_RECORD = "_hpctrain_record"  # an attribute of the metric, so that its copies have one too
_MOST_FIGURES = 200
_SILENT_SECONDS = 10.0
_OF_ALL_RANKS = (
    "compute() of torchmetrics gives the value of the samples of all ranks, so do not add it over ranks. For the value "
    "of one rank, create the metric with sync_on_compute=False"
)
_NEEDS_ALL = (
    "compute() of the torchmetrics metric {} needs all ranks, because each has seen a part of the samples: call it on "
    "all, and print on one. For the value of one rank, create the metric with sync_on_compute=False"
)


@dataclass
class _MetricRecord:
    """`inherited` are the states of further ranks of an earlier start; not every metric can update a merged state."""

    is_divided: bool
    inherited: list[MetricState] = field(default_factory=list)


class MetricObjects:
    """Implements `TrackedMetrics`."""

    is_wanted = True  # False for a script that merges its metrics itself

    def __init__(
        self, run: RunState, counts: Callable[[Sequence[Any]], bool | None], compare: Callable[[str, float], None]
    ) -> None:
        """`counts` says whether this rank counts these arguments of an update; None if they are no part of a batch.

        `compare` gets the name and a sum of the state of a metric that is computed as if it had all samples.
        """
        self._compare = compare
        self._run = run
        self._counts = counts
        self._library: Any = None
        self._metrics: WeakValueDictionary[int, Any] = WeakValueDictionary()  # their hashes change with their states
        self._is_updating = self._has_noted = False
        self._undo = ExitStack()

    def watch(self) -> None:
        """Begin as soon as the program has imported torchmetrics. Any rank."""
        if self._library or not self.is_wanted or "torchmetrics" not in sys.modules:
            return
        library = self._library = sys.modules["torchmetrics"]
        self._wrap(library.Metric, "__setattr__", self._set_attribute)
        self._wrap(library.Metric, "forward", self._update)
        self._wrap(library.Metric, "reset", self._reset)
        self._wrap(library.Metric, "sync_context", self._sync_context)
        self._wrap(library.MetricCollection, "update", self._update)
        self._wrap(library.MetricCollection, "forward", self._update)
        for thing in gc.get_objects():
            if type.__subclasscheck__(library.Metric, type(thing)) and "update" in vars(thing):
                thing.update = thing.update  # see `_set_attribute`

    def _wrap(self, owner: type, name: str, wrapper: Callable[..., Any]) -> None:
        self._undo.callback(patches.wrap_method(patches.METRICS, owner, name, wrapper))

    def _set_attribute(self, original: Callable[..., None], metric: Any, name: str, value: Any) -> None:
        """Each new or copied metric assigns its own `update`."""
        if name == "update":
            self._metrics[id(metric)] = metric
            update = value
            value = wraps(update)(partial(self._update, lambda _, /, *args, **kwargs: update(*args, **kwargs), metric))
        original(metric, name, value)

    def close(self) -> None:
        """Leave torchmetrics as it was."""
        self._undo.close()
        for metric in [*self._metrics.values()]:
            metric.update = metric.update.__wrapped__
            record = vars(metric).pop(_RECORD, None)
            if record and record.is_divided and metric.update_called and (self._run.world.size > 1 or record.inherited):
                _warn_at_next_compute(metric)

    def _metrics_in(self, thing: Any) -> dict[str, Any]:
        if not self._library or not isinstance(thing, sys.modules["torch"].nn.Module):
            return {}
        return {path: module for path, module in thing.named_modules() if isinstance(module, self._library.Metric)}

    # Updates

    def _update(self, original: Callable[..., Any], owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_updating:
            return original(owner, *args, **kwargs)
        metrics = [*filter(_is_left_to_run, self._metrics_in(owner).values())]
        counts = self._counts([*args, *kwargs.values()]) if metrics else None
        for metric in metrics:
            _record(metric).is_divided = counts is not None
        # It is not skipped: forward() returns a value, and a collection groups its metrics by their first states.
        undone = [(metric, _copied(metric.metric_state)) for metric in metrics if counts is False]
        self._is_updating = True
        try:
            return original(owner, *args, **kwargs)
        finally:
            self._is_updating = False
            for metric, state in undone:
                _set_state(metric, state)

    def _reset(self, original: Callable[..., None], metric: Any) -> None:
        if not self._is_updating:  # forward() resets a metric for a moment
            _record(metric).inherited = []
        original(metric)

    # Values

    @contextmanager
    def _sync_context(self, original: Callable[..., Any], metric: Any, *args: Any, **kwargs: Any) -> Iterator[None]:
        record = _record(metric)
        has_other_parts = self._run.world.size > 1 or record.inherited
        is_wanted = kwargs.get("should_sync", True) and (metric.dist_sync_on_step or not self._is_updating)
        is_wanted = is_wanted and has_other_parts and _is_left_to_run(metric)
        if not (is_wanted and record.is_divided):
            if is_wanted:
                self._compare(type(metric).__name__, _weighted_sum(metric.metric_state))
            with original(metric, *args, **kwargs):
                yield
            return
        if self._run.world.size > 1 and not self._has_noted:
            self._has_noted = True
            self._run.note(_OF_ALL_RANKS)
        local = metric.metric_state
        if parts := self._parts_of_all(metric):
            _set_state(metric, _merged(metric, parts))
        record.is_divided = False  # its compute() may call that of its base class
        try:
            yield
        finally:
            record.is_divided = True
            _set_state(metric, local)

    def _parts_of_all(self, metric: Any) -> list[MetricState]:
        world = self._run.world
        needs_all = _NEEDS_ALL.format(type(metric).__name__)
        timer = Timer(_SILENT_SECONDS, self._run.warn, [f"still waits for other ranks: {needs_all}"])
        timer.start()
        try:
            world.all_reduce(np.zeros(11, np.int16))  # unlike any other call, so that ranks notice a mismatch
        except CommunicationError as error:
            raise ModelError(f"{needs_all} ({error})") from None
        finally:
            timer.cancel()
        parts = _parts(metric, with_inherited=not self._is_updating)
        return [part for of_rank in world.comm.gather_objects(parts) for part in of_rank]

    # Checkpoints

    def state_of(self, thing: Any) -> dict[str, Any]:
        """See `TrackedMetrics`."""
        self.watch()
        return {
            path: {
                "parts": _parts(metric, with_inherited=True),
                "is_divided": _record(metric).is_divided and _is_left_to_run(metric),
                "num_updates": metric.update_count,
            }
            for path, metric in self._metrics_in(thing).items()
        }

    def load(self, thing: Any, read: Callable[[int], Mapping[str, Any]], size_before: int) -> None:
        """See `TrackedMetrics`. The state of each earlier rank goes to exactly one of the present ranks."""
        self.watch()
        world = self._run.world
        saved = read(world.rank if size_before == world.size else 0)
        inherited = [*map(read, range(world.rank, size_before, world.size))]
        for path, metric in self._metrics_in(thing).items():  # a wrapper comes first, and resets its metrics
            if path not in saved:
                continue
            is_divided = saved[path]["is_divided"]
            parts = [part for of_rank in (inherited if is_divided else [saved]) for part in of_rank[path]["parts"]]
            metric.reset()
            if parts:
                _set_state(metric, _on_device(parts[0], metric))
            metric._update_count = saved[path]["num_updates"]
            vars(metric)[_RECORD] = _MetricRecord(is_divided, parts[1:])


class MetricByRank:
    """A metric that never communicates: ranks update it with their samples, and one computes it from all `states`."""

    def __init__(self, metric: Any) -> None:
        self._unused = metric
        self._has_logits = False
        self.reset()

    def reset(self) -> None:
        """Begin with a new copy, because `Metric.reset` fails after lists have been merged into tensors."""
        metric = self._metric = self._unused.clone()
        metric.reset()
        self._members = [module for module in metric.modules() if hasattr(module, "metric_state")]  # of a wrapper
        for member in self._members:
            member.sync_on_compute = member._to_sync = False

    def update(self, outputs: Any, *others: Any) -> None:
        """Count a batch."""
        kind = type(self._members[-1])
        if kind.__module__.startswith("torchmetrics.classification") and outputs.is_floating_point():
            # torchmetrics takes a batch for probabilities if all of it is from 0 to 1, as a few logits may be.
            self._has_logits = self._has_logits or bool(((outputs < 0) | (outputs > 1)).any())
            if not kind.__name__.startswith("Multiclass"):
                outputs = outputs.sigmoid() if self._has_logits else outputs
            elif outputs.ndim > others[0].ndim and (self._has_logits or (outputs.sum(1) - 1).abs().max() > 0.01):
                outputs = outputs.softmax(1)
        self._metric.update(outputs, *others)

    def states(self) -> list[list[MetricState]]:
        """What this rank has counted."""
        return [_parts(member, with_inherited=False) for member in self._members]

    def figures(self, name: str, states: Sequence[list[list[MetricState]]]) -> dict[str, float]:
        """Compute the metric from the states of all ranks. Each number of a dict or a tensor gets a suffix."""
        for number, member in enumerate(self._members):
            if parts := [part for of_rank in states for part in of_rank[number]]:
                _set_state(member, _merged(member, parts))
            member._update_count = 1  # this rank may have had no samples, of which compute() would warn
        figures = dict(islice(_numbers(name, self._metric.compute()), _MOST_FIGURES + 1))
        if len(figures) > _MOST_FIGURES:
            raise ValueError(f"it has more than {_MOST_FIGURES} numbers")
        return figures


def _numbers(name: str, result: Any) -> Iterator[tuple[str, float]]:
    if isinstance(result, Mapping | Sequence) or (hasattr(result, "numel") and result.numel() != 1):
        for key, part in result.items() if isinstance(result, Mapping) else enumerate(result):
            yield from _numbers(f"{name}_{key}", part)
    else:
        yield name, float(result)


def _record(metric: Any) -> _MetricRecord:
    """A metric without updates counts as divided, because other ranks may have had samples for it."""
    record: _MetricRecord = vars(metric).setdefault(_RECORD, _MetricRecord(not metric.update_called))
    return record


def _is_left_to_run(metric: Any) -> bool:
    """False if the program wants the value of one rank, or has its own way to merge, such as torch.distributed."""
    return bool(metric.sync_on_compute and metric.dist_sync_fn is None and not metric.distributed_available_fn())


def _warn_at_next_compute(metric: Any) -> None:
    """After the run, ranks may have ended, so that states cannot be merged."""
    compute = metric.compute

    def compute_with_warning() -> Any:
        metric.compute = compute
        if metric._computed is None and _RECORD not in vars(metric):
            warnings.warn(
                f"after the run, the torchmetrics metric {type(metric).__name__} has only the samples of one rank: "
                "call compute() inside `with hpctrain.Run(...)`",
                stacklevel=2,
            )
        return compute()

    metric.compute = compute_with_warning


def _parts(metric: Any, *, with_inherited: bool) -> list[MetricState]:
    """The states that this rank holds, on the CPU. One without samples is left out: it would spoil a mean."""
    state = _moved(metric.metric_state, "cpu", "cpu")
    is_empty = all(
        not value if isinstance(value, list) else value.equal(metric._defaults[name].to(value))
        for name, value in state.items()
    )
    parts = [] if is_empty else [state]
    return [*parts, *_record(metric).inherited] if with_inherited else parts


def _weighted_sum(state: MetricState) -> float:
    """Each tensor has another factor, because counts of right and wrong samples add up to the same on all ranks."""
    items = [item for value in state.values() for item in (value if isinstance(value, list) else [value])]
    return sum(
        sqrt(factor) * float(item.detach().sum()) for factor, item in enumerate(items, 1) if hasattr(item, "detach")
    )


def _merged(metric: Any, parts: Sequence[MetricState]) -> MetricState:
    """As `add_state` describes it: a reduction gets the stacked tensors, or the joined lists."""
    torch = sys.modules["torch"]
    parts = [_on_device(part, metric) for part in parts]
    if len(parts) == 1:
        return parts[0]
    merged = {}
    for name, reduction in metric._reductions.items():
        values = [part[name] for part in parts]
        if isinstance(values[0], list):
            joined = [item for items in values for item in items]
        elif reduction is sys.modules["torchmetrics"].utilities.dim_zero_cat:
            joined = values
        else:
            joined = torch.stack(torch.broadcast_tensors(*values))
        merged[name] = reduction(joined) if reduction and len(joined) else joined
    return merged


def _on_device(state: MetricState, metric: Any) -> MetricState:
    return _moved(state, metric.device, "cpu" if metric.compute_on_cpu else metric.device)


def _moved(state: MetricState, device: Any, device_of_lists: Any) -> MetricState:
    """Copies, because a view would be sent with all the memory of its base."""
    torch = sys.modules["torch"]
    moved: MetricState = {}
    for name, value in state.items():
        if isinstance(value, list):
            moved[name] = [x.detach().to(device_of_lists, copy=True) if torch.is_tensor(x) else x for x in value]
        else:
            moved[name] = torch.as_tensor(value).detach().to(device, copy=True)
    return moved


def _copied(state: MetricState) -> MetricState:
    return {name: value.clone() if hasattr(value, "clone") else copy(value) for name, value in state.items()}


def _set_state(metric: Any, state: MetricState) -> None:
    for name, value in state.items():
        setattr(metric, name, value)
