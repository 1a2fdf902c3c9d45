"""What Lightning's checkpoint lacks to resume in mid-epoch: loaders, running metrics, and changed attributes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields
from importlib import import_module
from operator import attrgetter
from types import ModuleType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from torch.utils.data import BatchSampler, IterableDataset

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.code_origin import is_of_library
from hpctrain.adopt.lightning_values import pack, unpack
from hpctrain.adopt.torch_loader_replay import LoaderReplay, generator_states, set_generator_states
from hpctrain.adopt.torch_outside_state import OutsideState, by_class_names
from hpctrain.adopt.torch_trainer_variables import trainer_variables

if TYPE_CHECKING:
    from hpctrain.checks.resume.resume_check import LoopVariables

_FLAGS = (
    "should_stop",
    "fit_loop._restarting",
    "fit_loop.epoch_loop.val_loop._last_val_dl_reload_epoch",
    "model.require_forward_param_sync",  # whether DDP's next pass takes the buffers of rank 0
)

_replays: WeakKeyDictionary[Any, list[LoaderReplay]] = WeakKeyDictionary()


def replays_of(combined: Any, note: Callable[[str], None]) -> list[LoaderReplay]:
    """Return those of the loaders in a CombinedLoader, or none for None."""
    if combined is None:
        return []
    if [id(replay.loader) for replay in _replays.get(combined, ())] != [*map(id, combined.flattened)]:
        _replays[combined] = [LoaderReplay(loader, note) for loader in combined.flattened]
    return _replays.get(combined, [])


def load_progress(fit_loop: Any, state: Mapping[str, Any]) -> None:
    """Load the counters of the loops. Their `load_state_dict` would also start Lightning's own, inexact restart."""
    for path, counters in state.items():
        if path.endswith("progress"):
            attrgetter(path)(fit_loop).load_state_dict(counters)
    fit_loop.epoch_loop.on_load_checkpoint(state["epoch_loop.state_dict"])


def certain_validation_batches(trainer: Any) -> int:
    """Return the number of batches of a validation; 0 if a stream or a batch sampler may give another."""
    for loader in trainer.fit_loop.epoch_loop.val_loop._combined_loader.flattened:
        if type(getattr(loader, "batch_sampler", 0)) is not BatchSampler or isinstance(loader.dataset, IterableDataset):
            return 0
    return int(sum(trainer.num_val_batches))


class FitPosition:
    """This rank's state of one fit. Create it before training has changed the module.

    Attributes:
        outside: what changes in the module, the callbacks and the data sets, beyond their `state_dict()`.
    """

    def __init__(self, library: ModuleType, run: AdoptedRun, trainer: Any, note: Callable[[str], None]) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._note = note
        self._check = run.resume_check
        self._results = import_module(f"{library.__name__}.trainer.connectors.logger_connector.result")
        known = {f"model.{name}": metric for name, metric in self._metrics().items()}
        known |= {f"scheduler{number}": config.scheduler for number, config in enumerate(trainer.lr_scheduler_configs)}
        self.outside = OutsideState(run, self._module, self._roots, {"trainer": trainer, **known})

    def _roots(self) -> dict[str, Any]:
        trainer = self._trainer
        roots = {f"optimizer{number or ''}": optimizer for number, optimizer in enumerate(trainer.optimizers)}
        roots |= by_class_names(trainer.callbacks)
        roots["model.hparams"] = self._module.hparams
        if not is_of_library(type(trainer.datamodule)):
            roots["datamodule"] = trainer.datamodule
        loaders = getattr(trainer.fit_loop._combined_loader, "flattened", ())
        return roots | {f"dataset{number or ''}": getattr(one, "dataset", None) for number, one in enumerate(loaders)}

    def variables(self) -> LoopVariables:
        """Return those that a resume is compared by. Loggers and iterables are not restored, but may hold state."""
        trainer = self._trainer
        roots = {**self._roots(), **by_class_names(trainer.loggers)}
        for number, loader in enumerate(getattr(trainer.fit_loop._combined_loader, "flattened", ())):
            roots[f"dataset{number or ''}"] = getattr(loader, "dataset", loader)
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        saved = [trainer, *trainer.optimizers, *schedulers, *self._metrics().values(), roots.pop("model.hparams")]
        return trainer_variables(self._module, roots, saved)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, for a save that follows at once."""
        trainer = self._trainer
        flags = {}
        for path in _FLAGS:
            owner, name = self._owner_of(path)
            if hasattr(owner, name):
                flags[path] = getattr(owner, name)
        state = {
            "flags": flags,
            "frozen": [name for name, weights in self._module.named_parameters() if not weights.requires_grad],
            "evaluating": [name for name, layer in self._module.named_modules() if not layer.training],
            "metrics": {name: [metric.update_count, metric.metric_state] for name, metric in self._metrics().items()},
            "callback_metrics": trainer._logger_connector._callback_metrics,
            "logged": self._logged(),
        }
        return {
            "module": pack(state),
            "training": [replay.state_dict() for replay in self._replays(trainer.fit_loop)],
            "validation": [replay.state_dict() for replay in self._replays(self._epoch_loop.val_loop)],
            "cycled": [*getattr(getattr(trainer.fit_loop._combined_loader, "_iterator", None), "_consumed", ())],
            "generators": generator_states(),
        }

    def load_module(self, position: Mapping[str, Any]) -> None:
        """Load all but the loaders and generators."""
        state = unpack(position["module"])
        device = self._trainer.strategy.root_device
        for path, value in state["flags"].items():
            setattr(*self._owner_of(path), value)
        frozen = set(state["frozen"])
        for name, weights in self._module.named_parameters():
            weights.requires_grad = name not in frozen
        for name, layer in self._module.named_modules():
            layer.training = name not in state["evaluating"]
        for name, (value, is_on_host) in state.get("attributes", {}).items():  # of format 1
            setattr(self._module, name, value if is_on_host else self._results.move_data_to_device(value, device))
        for name, metric in self._metrics().items():
            if name in state["metrics"]:
                self._load_metric(metric, *state["metrics"][name])
        self._trainer._logger_connector._callback_metrics.update(
            self._results.move_data_to_device(state["callback_metrics"], device)
        )
        self._load_logged(state["logged"])

    def load_outside(self, record: Mapping[str, Any], *, same_batches: bool, streams: bool = True) -> None:
        """See `OutsideState.load`."""
        saved = record.get("outside") or {}, record["position"].get("outside", {})
        self.outside.load(saved, self._trainer.strategy.root_device, same_batches=same_batches, streams=streams)

    def load_data(self, record: Mapping[str, Any], *, in_pass: bool) -> None:
        """Load the loaders and generators, and what is outside of the `state_dict()`. All ranks."""
        trainer, position = self._trainer, record["position"]
        self.load_outside(record, same_batches=True, streams=False)  # the batches that are read again may depend on it
        if position["validation"]:
            trainer.validating = True
            self._epoch_loop.val_loop.setup_data()
            trainer.training = True
        for replay, state in zip(self._replays(self._epoch_loop.val_loop), position["validation"], strict=False):
            replay.resume(state, in_pass=False)
        for replay, state in zip(self._replays(trainer.fit_loop), position["training"], strict=False):
            replay.resume(state, in_pass=in_pass)
        for replay in (*self._replays(trainer.fit_loop), *self._replays(self._epoch_loop.val_loop)):
            if self._check and replay.difference:
                self._check.add_difference(*replay.difference)
        if in_pass:
            fetcher = iter(trainer.fit_loop._data_fetcher)
            fetcher.fetched += self._epoch_loop.batch_progress.current.ready
            fetcher.combined_loader._iterator._consumed = position["cycled"]  # the epoch ends when all streams have
        self.load_outside(record, same_batches=True)
        set_generator_states(position["generators"])

    def _replays(self, loop: Any) -> list[LoaderReplay]:
        return replays_of(loop._combined_loader, self._note)

    def _owner_of(self, path: str) -> tuple[Any, str]:
        owner, _, name = path.rpartition(".")
        return attrgetter(owner)(self._trainer) if owner else self._trainer, name

    def _metrics(self) -> dict[str, Any]:
        return {name: layer for name, layer in self._module.named_modules() if isinstance(layer, self._results.Metric)}

    def _load_metric(self, metric: Any, num_updates: int, state: Mapping[str, Any]) -> None:
        vars(metric).update(self._results.move_data_to_device(state, self._trainer.strategy.root_device))
        vars(metric).update(_update_count=num_updates, _computed=None)

    def _logged(self) -> dict[str, Any]:
        """Return the sums of `self.log(on_epoch=True)`, which schedulers and EarlyStopping may monitor."""
        logged = {}
        for key, result in self._epoch_loop._results.items():
            meta = result.meta
            if meta.on_epoch and not result.has_reset and meta.sync.group is None:
                options = {field.name: getattr(meta, field.name) for field in fields(meta) if field.name != "_sync"}
                logged[key] = {
                    "options": {**options, "reduce_fx": meta.reduce_fx.__name__},
                    "is_builtin": meta.reduce_fx in (min, max, sum),
                    "sync": {"_should": meta.sync.should, "rank_zero_only": meta.sync.rank_zero_only},
                    "sums": result.metric_state,
                }
        return logged

    def _load_logged(self, logged: Mapping[str, Any]) -> None:
        for key, entry in logged.items():
            meta = self._results._Metadata(**entry["options"])
            if entry["is_builtin"]:  # Lightning compares it with that of the next call
                meta.reduce_fx = {"min": min, "max": max, "sum": sum}[meta.reduce_fx.__name__]
            meta.sync = self._results._Sync(fn=self._trainer.strategy.reduce, **entry["sync"])
            result = self._results._ResultMetric(meta, is_tensor=bool(entry["sums"]))
            self._load_metric(result, 1, entry["sums"])
            if not result.is_tensor:
                result.value = self._metrics().get(meta.metric_attribute)
            if result.value is not None:
                self._epoch_loop._results[key] = result
