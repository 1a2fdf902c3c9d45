"""Connects Lightning's Trainer to the run, under either import name. All changes to Lightning's classes are here.

Callbacks alone cannot resume exactly: none is called when a batch is complete, and Lightning's own restart leaves out
validations and steps of schedulers. So methods of its loops are wrapped, on the classes, so trainers stay picklable.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from inspect import BoundArguments
from types import ModuleType
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.lightning_fit import LightningFit
from hpctrain.adopt.lightning_position import replays_of
from hpctrain.adopt.lightning_records import FitRecords
from hpctrain.adopt.lightning_state import is_sharded
from hpctrain.base.notes import warning
from hpctrain.base.signatures import signature_of
from hpctrain.errors import SettingsError
from hpctrain.torch_support import patches

# Probes decide between these versions. They cannot see the order in which the loops call their hooks.
_OLDEST_VERSION, _NEXT_MAJOR_VERSION = (2, 2), (3, 0)
_NOT_SAVED = {"DeepSpeedStrategy", "XLAStrategy"}

_records_of = cache(FitRecords)  # both import names share them
_wrap = partial(patches.wrap_method, patches.LIGHTNING_LOOPS)
_replace = partial(patches.set_attribute, patches.LIGHTNING_LOOPS)


class LightningAdapter:
    """For `lightning.pytorch` or `pytorch_lightning`, if that has passed its probes."""

    def __init__(self, library: ModuleType, run: AdoptedRun) -> None:
        self._library = library
        self._run = run
        self._has_taken_over = False
        self._fit: LightningFit | None = None

    def train(self, original: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        """Stands in for `Trainer.fit`."""
        run = self._run
        if self._fit:  # a callback may fit a probe
            return original(trainer, *args, **kwargs)
        if obstacle := self._obstacle(trainer, run):
            if run.checkpoint and not run.trainer:
                raise SettingsError(f"the run cannot be resumed, because {obstacle}. Undo that, or use another run.dir")
            text = f"no automatic checkpoints of this fit, because {obstacle}"
            run.note(warning("no-checkpoints", text))
            return original(trainer, *args, **kwargs)
        if not self._has_taken_over:
            self._take_over(run, trainer)
        if any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks):  # the Tuner's trials
            return original(trainer, *args, **kwargs)

        with run.training():
            return self._saved_fit(run, original, signature_of(original).bind(trainer, *args, **kwargs))

    def _saved_fit(self, run: AdoptedRun, original: Callable[..., Any], call: BoundArguments) -> Any:
        trainer = call.args[0]
        kind = type("HpctrainCallback", (LightningFit, self._library.Callback), {})
        fit = self._fit = kind(self._library, run, _records_of(run), trainer, call.arguments)
        call.arguments["ckpt_path"] = fit.choose_checkpoint(call.arguments.get("ckpt_path"))
        trainer.callbacks = [*trainer.callbacks, fit]
        until_set_up = ExitStack()

        def set_up(original_set_up: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            until_set_up.close()
            original_set_up(*args, **kwargs)
            fit.after_set_up()

        until_set_up.callback(patches.wrap_method(patches.LIGHTNING_SET_UP, trainer.strategy, "setup", set_up))
        try:
            return original(*call.args, **call.kwargs)
        finally:
            until_set_up.close()
            self._fit = None
            trainer.callbacks = [callback for callback in trainer.callbacks if callback is not fit]

    def _obstacle(self, trainer: Any, run: AdoptedRun) -> str:
        version = self._library.__version__
        if not _OLDEST_VERSION <= tuple(map(int, re.findall(r"\d+", version)[:2])) < _NEXT_MAJOR_VERSION:
            return f"they need Lightning 2.2 or a later 2.x, and this is {version}"
        strategy = trainer.strategy
        if _NOT_SAVED & {kind.__name__ for kind in type(strategy).__mro__}:
            return f"{type(strategy).__name__} shards the state"
        if is_sharded(self._library, strategy) and run.settings.checkpoint.is_encrypted:
            return f"{type(strategy).__name__} shards the state, and Lightning would write it unencrypted"
        if getattr(strategy, "_start_method", "popen") != "popen":
            return 'its strategy starts processes of its own: use strategy="ddp"'
        if trainer.world_size != run.world.size:
            return f"its Trainer uses {trainer.world_size} of the {run.world.size} ranks: set devices and num_nodes"
        return ""

    def _take_over(self, run: AdoptedRun, trainer: Any) -> None:
        self._has_taken_over = True
        run.take_over("Lightning")
        if run.settings.checkpoint.is_encrypted or run.settings.checkpoint.backup:
            run.note("files that Lightning writes, such as those of ModelCheckpoint, are not encrypted or backed up")
        fit_loop = type(trainer.fit_loop)
        epoch_loop = type(trainer.fit_loop.epoch_loop)
        self._hand_to_fit(type(trainer._checkpoint_connector), "resume_start", LightningFit.read_checkpoint)
        self._hand_to_fit(fit_loop, "setup_data", LightningFit.make_loaders)
        self._hand_to_fit(fit_loop, "run", LightningFit.run_epochs)
        self._hand_to_fit(fit_loop, "on_run_start", LightningFit.start_training)
        self._hand_to_fit(epoch_loop, "on_run_start", LightningFit.start_epoch)
        self._hand_to_fit(epoch_loop, "on_advance_end", LightningFit.end_batch)
        # After the last of `max_steps`, a validation and the end of the epoch are still to come.
        is_done = fit_loop.done.fget
        _replace(fit_loop, "done", property(lambda loop: not self._is_resuming_epoch(loop.trainer) and is_done(loop)))
        _wrap(type(trainer._signal_connector), "register_signal_handlers", _leave_signals_to_run)
        self._wrap_loaders(run)
        self._wrap_files()

    def _fit_of(self, trainer: Any) -> LightningFit | None:
        """Return None also in the trials of a LearningRateFinder or BatchSizeFinder, which remove all callbacks."""
        return self._fit if self._fit in trainer.callbacks else None

    def _is_resuming_epoch(self, trainer: Any) -> bool:
        fit = self._fit_of(trainer)
        return bool(fit and fit.is_resuming_epoch)

    def _hand_to_fit(self, owner: type, name: str, method: Callable[..., Any]) -> None:
        def wrapper(original: Any, part: Any, *args: Any, **kwargs: Any) -> Any:
            if fit := self._fit_of(part.trainer):
                return method(fit, original.__get__(part), *args, **kwargs)
            return original(part, *args, **kwargs)

        _wrap(owner, name, wrapper)

    def _wrap_files(self) -> None:
        def save(original: Callable[..., Any], trainer: Any, filepath: Any, *args: Any, **kwargs: Any) -> Any:
            if fit := self._fit_of(trainer):
                fit.files.before_write(filepath)
            return original(trainer, filepath, *args, **kwargs)

        def exists(original: Callable[..., bool], callback: Any, filepath: str, trainer: Any) -> bool:
            if fit := self._fit_of(trainer):
                return fit.files.exists(original, callback, filepath, trainer)
            return original(callback, filepath, trainer)

        patches.wrap_method(patches.LIGHTNING_FILES, self._library.Trainer, "save_checkpoint", save)
        patches.wrap_method(patches.LIGHTNING_FILES, self._library.callbacks.ModelCheckpoint, "file_exists", exists)

    def _wrap_loaders(self, run: AdoptedRun) -> None:
        note = _records_of(run).note

        def iterate(original: Callable[..., Any], combined: Any) -> Any:
            loaders = combined.flattened
            combined.flattened = replays_of(combined, note)
            if self._fit and self._fit.is_skipping_data:
                for replay in combined.flattened:
                    replay.skip_pass()
            try:
                return original(combined)
            finally:
                combined.flattened = loaders  # the script sees its own

        def fetch(original: Callable[..., Any], combined: Any) -> Any:
            with run.timer.section("data"):
                return original(combined)

        combined_loader = self._library.utilities.CombinedLoader
        _wrap(combined_loader, "__iter__", iterate)
        _wrap(combined_loader, "__next__", fetch)
        _replace(combined_loader, "__getstate__", lambda combined: {**vars(combined), "_iterator": None})


def _leave_signals_to_run(_: object, connector: Any) -> None:
    """Lightning's handlers would communicate in the middle of a step, exit without a save, and requeue once more."""
    environment = getattr(connector.trainer.strategy, "cluster_environment", None)
    number = getattr(environment, "requeue_signal", None)
    if number and signal.getsignal(number) == signal.SIG_DFL:
        signal.signal(number, lambda *_: signal.raise_signal(signal.SIGUSR1))
