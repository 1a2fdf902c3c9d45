"""The adapter of transformers' Trainer and its subclasses: takes over each call of `train()`, and reports the logs."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from numbers import Real
from types import ModuleType
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.torch_prepared_loader import shelter_workers
from hpctrain.adopt.transformers_call import TrainCall
from hpctrain.adopt.transformers_resume import ResumedTrainCall
from hpctrain.adopt.transformers_state import StoredCalls
from hpctrain.base.notes import warning
from hpctrain.base.signatures import signature_of
from hpctrain.errors import SettingsError
from hpctrain.torch_support import patches

_NAME = "transformers"
_KNOWN_TO_RUN = ("loss", "learning_rate", "epoch", "step", "train_loss", "total_flos")
_OF_SPEED = ("_runtime", "_per_second", "_preparation_time")
_RENAMED = {"eval_loss": "loss", "eval_accuracy": "accuracy"}


class TrainerAdapter:
    """For the module `transformers.trainer`, if that has passed its probes."""

    def __init__(self, library: ModuleType, run: AdoptedRun) -> None:
        self._library = library
        self._run = run
        self._stored: StoredCalls | None = None
        self._call: TrainCall | None = None
        self._num_calls = 0

    def train(self, train: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        """Stands in for `Trainer.train`."""
        run = self._run
        if self._call:  # a callback may train a probe
            return train(trainer, *args, **kwargs)
        bound = signature_of(train).bind(trainer, *args, **kwargs)
        if obstacle := self._obstacle(trainer, run, bound.arguments.get("trial")):
            if run.checkpoint and not run.trainer:
                raise SettingsError(f"the run cannot be resumed {obstacle}: undo that, or use another run.dir")
            text = f"hpctrain cannot save a Trainer {obstacle}: it resumes only from its own files"
            run.note(warning("no-checkpoints", text))
            return train(trainer, *args, **kwargs)

        def train_from(folder: Any) -> Any:
            bound.arguments["resume_from_checkpoint"] = folder
            return train(*bound.args, **bound.kwargs)

        stored = self._stored = self._stored or self._take_over(run, trainer)
        previous, self._num_calls = self._num_calls, stored.next_number(trainer)
        kind = ResumedTrainCall if self._num_calls in stored.common else TrainCall
        self._call = kind(run, trainer, stored, self._num_calls)
        first_step = run.num_steps
        try:
            with run.training():
                return self._call.train(train_from, bound.arguments.get("resume_from_checkpoint"))
        except Exception:
            # Scripts try resume_from_checkpoint=True, and call again if there is none. That is one call at every start.
            if run.num_steps != first_step:
                stored.common.pop(self._num_calls, None)
                stored.of_rank.pop(self._num_calls, None)
                self._call.folders.forget("last", "best")
            stored.numbers.withdraw()
            self._num_calls = previous
            raise
        finally:
            self._call = None

    def _take_over(self, run: AdoptedRun, trainer: Any) -> StoredCalls:
        run.take_over(_NAME)
        if run.run_dir.key or run.settings.checkpoint.backup:
            run.note(f"hpctrain does not encrypt or back up the Trainer's own files in {trainer.args.output_dir}")
        stored = StoredCalls(run)
        library = self._library
        patches.wrap_method(patches.TRAINER_HELPERS, library.CallbackHandler, "on_log", self._on_log)
        patches.wrap_method(patches.TRAINER_HELPERS, library.Accelerator, "prepare_data_loader", _prepare_loader)
        return stored

    def _obstacle(self, trainer: Any, run: AdoptedRun, trial: Any) -> str:
        """Return why the run cannot hold the state of this call; empty if it can."""
        loop = type(trainer)._inner_training_loop
        is_base_loop = loop is self._library.Trainer._inner_training_loop
        calls_base_loop = "_inner_training_loop" in inspect.unwrap(loop).__code__.co_names
        has_shards = any(hasattr(array, "device_mesh") for array in trainer.model.parameters())
        obstacles = {
            "with FSDP in an encrypted run": trainer.is_fsdp_enabled and run.run_dir.key,
            "with FSDP on XLA": trainer.is_fsdp_xla_enabled,
            "with DeepSpeed": trainer.is_deepspeed_enabled,
            "with weights that it has not sharded itself": has_shards and not trainer.is_fsdp_enabled,
            "with auto_find_batch_size": trainer.args.auto_find_batch_size,
            "in a hyperparameter search": trial is not None,
            "with its own _inner_training_loop": not (is_base_loop or calls_base_loop),
            f"that uses {trainer.args.world_size} of {run.world.size} ranks (on CPUs, set use_cpu=True)": (
                trainer.args.world_size != run.world.size
            ),
        }
        return next((text for text, applies in obstacles.items() if applies), "")

    def _on_log(self, on_log: Any, handler: Any, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> Any:
        control = on_log(handler, args, state, control, logs, **kwargs)
        self._report(logs)
        return control

    def _report(self, logs: Mapping[str, Any]) -> None:
        if self._stored is None or self._stored.is_past(self._num_calls):
            return  # an earlier start has reported what precedes the call of the checkpoint
        values = {
            name: float(value)
            for name, value in logs.items()
            if isinstance(value, Real) and name not in _KNOWN_TO_RUN and not name.endswith(_OF_SPEED)
        }
        if self._call and self._call.step_values and not any(name.startswith("eval_") for name in values):
            self._call.step_values.update(values)
        elif values:
            self._run.log(**{_RENAMED.get(name, name): value for name, value in values.items()})


def _prepare_loader(prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """A stop request may also arrive in an evaluation."""
    loader = prepare(*args, **kwargs)
    shelter_workers(loader)
    return loader
