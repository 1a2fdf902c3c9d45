"""`LightningFit`: one call of `Trainer.fit`, with its steps, saves and resume.

A fit is saved after a batch, before the validation that may follow, and at its end. A resumed one goes through
Lightning's ordinary start of a fit and an epoch, so that hooks set up what no checkpoint holds. It is then loaded a
second time, which undoes what those hooks have done to the saved state.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from math import ceil, inf
from types import ModuleType
from typing import Any

import torch

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.call_labels import fit_label
from hpctrain.adopt.lightning_files import CheckpointFiles
from hpctrain.adopt.lightning_position import FitPosition, certain_validation_batches, load_progress, replays_of
from hpctrain.adopt.lightning_records import FitRecords, folder_name
from hpctrain.adopt.lightning_state import FitState, is_sharded
from hpctrain.adopt.torch_loader_replay import generator_states, set_generator_states
from hpctrain.base.notes import warning
from hpctrain.errors import SettingsError
from hpctrain.run.draws.recurrent_dropout import UNSAVED_DROPOUT, has_cudnn_dropout

_LONG_VALIDATION_SECONDS = 10.0  # Slurm kills 30 s after SIGTERM by default

Original = Callable[..., Any]


class LightningFit:
    """The adapter makes it a Callback. Methods that take an `original` stand in for that method of Lightning.

    Attributes:
        is_skipping_data: whether Lightning is beginning a pass that the resume will replace.
    """

    def __init__(self, library: ModuleType, run: AdoptedRun, records: FitRecords, trainer: Any, call: Any) -> None:
        """`call`: the arguments of `fit`, by name."""
        self._library = library
        self._run = run
        self._records = records
        self._note = records.note
        self._trainer = trainer
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._label = fit_label(run, trainer, call)
        self._number = records.next_number(self._label)
        self._saved = records.read(self._number)  # until it is loaded
        self._state = self._new_state()
        self.files = CheckpointFiles(run, trainer, self._number, self._saved["facts"] if self._saved else {})
        self._path = str(run.checkpoint.path) if run.checkpoint else ""
        self.is_skipping_data = False
        self._loader_origin: dict[str, Any] = self._saved["position"]["loader_origin"] if self._saved else {}
        self._losses: list[torch.Tensor] = []
        self._num_samples = 0
        self._counts_samples = True
        self._asks_to_resume = False
        self._has_new_batch = False
        self._validation_seconds = inf
        self._save_seconds = 0.0
        self._may_stop_validation = False

    def _new_state(self) -> FitState:
        state = FitState(self._run, self._trainer)
        if is_sharded(self._library, self._trainer.strategy):
            from hpctrain.adopt.lightning_shards import ShardedFitState  # torch's checkpoint package imports slowly

            state = ShardedFitState(self._run, self._trainer, self._library, folder_name(self._number))
        if self._saved and (before := self._saved["facts"].get("sharding", "")) != state.sharding:
            raise SettingsError(
                f"fit {self._number} was saved with {before or 'an unsharded strategy'}, and cannot be resumed with "
                f"{state.sharding or 'an unsharded one'}: use the earlier strategy, or another run.dir"
            )
        return state

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the trainer, such as in a spawned worker, gets a callback that does nothing."""
        return self._library.Callback, ()

    # Resuming

    @property
    def is_resuming_epoch(self) -> bool:
        """Whether the position in an unfinished epoch is still to be loaded."""
        return bool(self._saved and not self._saved["facts"]["is_finished"])

    def choose_checkpoint(self, named: Any) -> Any:
        """Return the `ckpt_path`: the one that the script has named only if the run has nothing of this fit."""
        if not self._saved:
            return named
        self._asks_to_resume = bool(named)
        if named:
            self._note(f"the run resumes from its own checkpoint: to begin at {named} again, use another run.dir")
        return self._path

    def read_checkpoint(self, original: Original, path: Any = None, *args: Any, **kwargs: Any) -> None:
        """Give Lightning the record as if it had read a file."""
        if not self._saved or path != self._path:
            original(path, *args, **kwargs)
            return
        checkpoint = self._state.checkpoint(self._saved)
        self.files.restore(checkpoint)
        connector = self._trainer._checkpoint_connector
        connector._ckpt_path = path
        connector._loaded_checkpoint = checkpoint

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Keep from Lightning what `_load` loads. Hooks for fine-tuning may have reset the optimizers in it."""
        if self._saved and trainer.ckpt_path == self._path:
            checkpoint.update(loops=None, optimizer_states=[], lr_schedulers=[])

    def after_set_up(self) -> None:
        """The model and its optimizers are ready, and no `on_fit_start` has run, which may copy the first weights."""
        device = self._trainer.strategy.root_device
        if device.type == "cuda":
            # Lightning lets DDP broadcast the weights and buffers on a stream of its own, for which nothing waits.
            torch.cuda.synchronize(device)
        self._position = FitPosition(self._library, self._run, self._trainer, self._note)
        parts = [*self._trainer.optimizers, *(config.scheduler for config in self._trainer.lr_scheduler_configs)]
        named = {f"fit {self._number}: part {place}": part for place, part in enumerate(parts)}
        self._run.optimizer_edits.before_load(named, is_resumed=bool(self._saved))

    def make_loaders(self, original: Original) -> None:
        """Let `train_dataloader()` see the epoch and the random numbers that it saw before the checkpoint."""
        loop = self._trainer.fit_loop
        if loop._combined_loader is not None and not loop._should_reload_train_dl:
            original()
            return
        progress = loop.epoch_progress.state_dict()
        if not self._saved:
            self._loader_origin = {"progress": progress, "generators": generator_states()}
        elif self._loader_origin:
            loop.epoch_progress.load_state_dict(self._loader_origin["progress"])
            if self._saved["facts"]["ranks"] == self._run.world.size:
                set_generator_states(self._loader_origin["generators"])
        self.is_skipping_data = bool(self._saved)
        original()
        self.is_skipping_data = False
        loop.epoch_progress.load_state_dict(progress)
        self._compare_samples(loop)

    def _compare_samples(self, loop: Any) -> None:
        trainer = self._trainer
        has_state = "load_state_dict" in vars(type(trainer.datamodule))  # so its samples may rightly be others
        if not trainer.reload_dataloaders_every_n_epochs:
            for loader in getattr(loop._combined_loader, "flattened", ()):
                if isinstance(loader, torch.utils.data.DataLoader):
                    self._run.check_dataset(loader.dataset, loader.sampler, self._number, with_content=not has_state)

    def run_epochs(self, original: Original) -> None:
        """Train, unless an earlier launch has finished this fit."""
        trainer = self._trainer
        if saved := self._saved:
            trainer.fit_loop.setup_data()
            load_progress(trainer.fit_loop, saved["facts"]["progress"])
            if saved["facts"]["is_finished"] and not self._is_extended(saved):
                lost = "" if saved["optimizers"] else ", but not its optimizers"
                self._note(f"fit {self._number} is finished, and is not repeated: its last state is loaded{lost}")
                if self._run.resume_check:
                    self._run.resume_check.begin(self._position.variables, self._number)
                self._load(saved)
                self._run.confirm_finished()
                return
        original()
        self._record(is_finished=True)
        self._run.save_now()
        self.files.end()
        self._records.release(self._number)

    def _is_extended(self, saved: Mapping[str, Any]) -> bool:
        trainer = self._trainer
        is_last = self._number == max(self._records.by_number)
        if trainer.fit_loop.done:
            return False
        if saved["position"]["module"]["flags"]["should_stop"]:
            # A script may end its fit before a time limit of its own, and pass its last file to the next start.
            has_converged = any(callback.stopped_epoch for callback in trainer.early_stopping_callbacks)
            if has_converged or not (is_last and self._asks_to_resume and self._run.was_completed):
                return False
            self._note(f"the script has ended fit {self._number} early, and resumes it: it goes on with a new epoch")
            return True
        if not is_last:
            text = f"the higher limit of fit {self._number} has no effect, because a later fit has begun"
            self._note(warning("limit-ignored", text))
            return False
        self._note(f"fit {self._number} has got a higher limit, and goes on with a new epoch")
        return True

    def start_training(self, original: Original) -> None:
        """Load a finished fit that gets more epochs."""
        original()
        self._compare_samples(self._epoch_loop.val_loop)
        self._position.outside.mark_begun()
        if self._run.resume_check:
            self._run.resume_check.begin(self._position.variables, self._number)
        if self._saved and not self.is_resuming_epoch:
            self._load(self._saved)
            self._trainer.should_stop = False
        self._begin_reports()

    def start_epoch(self, original: Original, fetcher: Any) -> None:
        """Go to the saved batch, and do what follows it."""
        trainer = self._trainer
        for replay in replays_of(trainer.fit_loop._combined_loader, self._note):
            replay.reads_ahead = fetcher.length is None and hasattr(fetcher, "prefetch_batches")
        self.is_skipping_data = bool(self._saved)
        original(fetcher)
        self.is_skipping_data = False
        self._position.outside.look_early()
        if saved := self._saved:
            self._load(saved)
            if self._epoch_loop.batch_progress.current.ready:
                trainer._logger_connector.on_batch_start(None)
                self._epoch_loop.on_advance_end(fetcher)
        self._run.timer.restart()

    def _load(self, saved: Mapping[str, Any]) -> None:
        trainer = self._trainer
        facts = saved["facts"]
        # Hooks may have kept and changed the tensors that the first load gave them.
        self._records.read(self._number, again=True)
        trainer._checkpoint_connector.restore(self._path)
        self._saved = None
        self._state.load_optimizers(saved)
        self._state.load_schedulers(saved)
        self._run.optimizer_edits.after_load()
        load_progress(trainer.fit_loop, facts["progress"])
        self._position.load_module(saved["position"])
        is_same = (facts["ranks"], facts["batches"]) == (self._run.world.size, trainer.num_training_batches)
        if all(self._run.world.comm.gather_objects(is_same and facts["batch_size"] == _batch_size(trainer))):
            self._state.load_gradients(saved)
            self._position.load_data(saved, in_pass=not facts["is_epoch_over"])
        else:
            self._position.load_outside(saved, same_batches=False)
            if not facts["is_finished"]:
                self._move_in_other_epoch(facts)
        if self._run.resume_check:
            self._run.resume_check.arrive()
        if facts["is_finished"]:
            self._records.release(self._number)
        else:
            self._records.forget(self._number)

    def _move_in_other_epoch(self, facts: Mapping[str, Any]) -> None:
        """The saved position means nothing in data that is divided in another way."""
        trainer = self._trainer
        progress = self._epoch_loop.batch_progress
        change = (
            f"an epoch had {facts['batches']} batches of {facts['batch_size']} on {facts['ranks']} ranks, and now has "
            f"{trainer.num_training_batches} of {_batch_size(trainer)} on {self._run.world.size}"
        )
        if facts["is_epoch_over"]:
            self._note(f"{change}: training goes on after epoch {trainer.current_epoch}")
            if trainer.num_training_batches < inf:
                progress.current.ready = trainer.num_training_batches
        else:
            self._note(f"{change}: epoch {trainer.current_epoch} begins again, after {progress.current.ready} batches")
            progress.reset_on_run()
            iter(trainer.fit_loop._data_fetcher)

    # Steps and saves

    def _begin_reports(self) -> None:
        trainer = self._trainer
        module = trainer.lightning_module
        optimizers = {f"optimizer{number or ''}": optimizer for number, optimizer in enumerate(trainer.optimizers)}
        trained = {"model": module, **optimizers}
        self._run.trained = {name: self._state.observed(thing) for name, thing in trained.items()}
        if has_cudnn_dropout([module]):
            self._run.doubt(UNSAVED_DROPOUT)
        epochs = max(trainer.max_epochs or 0, 0)
        limits = [trainer.max_steps] if trainer.max_steps > 0 else []
        if epochs and trainer.num_training_batches < inf:
            limits.append(epochs * ceil(trainer.num_training_batches / trainer.accumulate_grad_batches))
        # The ranks of a tensor-parallel group get the same batch.
        sampling = getattr(trainer.strategy, "distributed_sampler_kwargs", None) or {}
        num_replicas = sampling.get("num_replicas", trainer.world_size)
        self._counts_samples = trainer.global_rank % max(trainer.world_size // num_replicas, 1) == 0
        self._run.check_steps(module, trainer.model, trainer.optimizers, num_replicas)
        self._run.begin_training(
            model=type(module).__name__,
            weights=module.parameters(),
            num_weights=self._state.num_weights(),
            batch_size=_batch_size(trainer) * trainer.accumulate_grad_batches * num_replicas,
            epochs=epochs,
            total_steps=min(limits, default=0) if self._number == 1 else 0,
        )

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, index: int) -> None:
        num_samples = _count_samples(batch) or _batch_size(trainer)
        if self._counts_samples:
            self._num_samples += num_samples
        if self._run.resume_check:
            self._run.resume_check.add_batch(batch)
        if self._run.checks:
            self._run.checks.add_batch(batch)
        for service in self._run.services:
            service.on_batch(batch, num_samples)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
        self._has_new_batch = True
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
        if isinstance(loss, torch.Tensor) and loss.numel() == 1:
            self._losses.append(loss.detach())

    def end_batch(self, original: Original, fetcher: Any) -> None:
        """Count the step, and save or stop, before `original` validates."""
        run = self._run
        if self._has_new_batch:
            self._has_new_batch = False
            is_step = not self._epoch_loop._should_accumulate()
            if is_step:
                epoch = self._trainer.current_epoch
                epochs_done = epoch + self._fraction_of_epoch()
                run.agree_on_step(
                    self._step_values(), local_samples=self._num_samples, epoch=epoch, epochs_done=epochs_done
                )
                self._position.outside.look_early()
                self._losses.clear()
                self._num_samples = 0
            can_save = run.num_steps > 0 and (is_step or self._state.saves_gradients)
            self._may_stop_validation = can_save and self._is_long_validation_next(fetcher)
            if self._may_stop_validation or (is_step and run.is_save_due):
                self._save()
        else:  # the batch of the checkpoint
            self._may_stop_validation = run.step_end.is_saved and run.num_steps > 0
        original(fetcher)
        self._may_stop_validation = False

    def _fraction_of_epoch(self) -> float:
        """That of a stream is unknown until its last batch."""
        progress = self._epoch_loop.batch_progress
        return 1.0 if progress.is_last_batch else float(progress.current.ready / self._trainer.num_training_batches)

    def _step_values(self) -> dict[str, float]:
        trainer = self._trainer
        values = {}
        if self._losses:  # Lightning has divided each by the number of accumulated batches
            values["loss"] = sum(map(float, self._losses)) / len(self._losses) * trainer.accumulate_grad_batches
        if trainer.optimizers and (groups := trainer.optimizers[0].param_groups) and groups[0].get("lr") is not None:
            values["learning_rate"] = float(groups[0]["lr"])
        if trainer.is_global_zero and (self._run.num_steps + 1) % (trainer.log_every_n_steps or inf) == 0:
            values = {**_numbers(trainer._logger_connector.metrics["log"]), **values}
        return values

    def _is_long_validation_next(self, fetcher: Any) -> bool:
        """The first of a launch may be long. Ranks may disagree about one that is due by the clock."""
        if self._trainer.val_check_batch is None or not self._epoch_loop._should_check_val_fx(fetcher):
            return False
        is_long = self._validation_seconds > max(_LONG_VALIDATION_SECONDS, self._save_seconds)
        return any(self._run.world.comm.gather_objects(is_long))

    def _save(self) -> None:
        self._record(is_finished=False)
        if self._may_stop_validation:
            started = time.monotonic()
            self._run.save_now()
            self._save_seconds = time.monotonic() - started
        self._run.save_or_stop()
        self._records.forget(self._number)

    def _record(self, *, is_finished: bool) -> None:
        """Put the present state into the records. Raises NonFiniteLossError on all ranks."""
        trainer = self._trainer
        module = trainer.lightning_module
        self._run.check_weights(module)
        if self._run.resume_check:
            self._run.resume_check.record(has_next_step=not (is_finished or self._epoch_loop._should_accumulate()))
        self._records.read_earlier(self._number)
        parts = self._state.parts()
        outside, own_outside = self._position.outside.collect(parts)
        gradients = {}
        if not is_finished and (not module.automatic_optimization or self._epoch_loop._should_accumulate()):
            gradients = self._state.gradients()
        progress = trainer.fit_loop.state_dict()
        del progress["state_dict"]  # that of the loaders
        self._records.by_number[self._number] = {
            "facts": {
                "label": self._label,
                "is_finished": is_finished,
                "is_epoch_over": is_finished or self._epoch_loop._num_ready_batches_reached(),
                "ranks": self._run.world.size,
                "batches": trainer.num_training_batches,
                "batch_size": _batch_size(trainer),
                "progress": progress,
                "files": self.files.keep(),
                "sharding": self._state.sharding,
            },
            **parts,
            "gradients": gradients,
            "position": {**self._position.state_dict(), "loader_origin": self._loader_origin, "outside": own_outside},
            "outside": outside,
        }

    # Validation

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        self._validation_began = time.monotonic()
        self._metrics_before = dict(trainer._logger_connector._callback_metrics)
        self._votes_left = 0
        if self._may_stop_validation:
            self._votes_left = min(self._run.world.comm.gather_objects(certain_validation_batches(trainer)))

    def on_validation_batch_end(self, *_: object, **__: object) -> None:
        """Stop on request, if the state before this validation is saved."""
        if self._votes_left:
            self._votes_left -= 1
            self._run.vote()
            if self._run.is_ending:
                self._run.save_or_stop()

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        if trainer.sanity_checking:
            return
        self._validation_seconds = time.monotonic() - self._validation_began
        metrics = trainer._logger_connector._callback_metrics
        results = _numbers(
            {name: value for name, value in metrics.items() if value is not self._metrics_before.get(name)}
        )
        if results:
            self._run.log(**results)
        self._run.timer.restart()


def _numbers(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return the scalars, but not those with the names of the run's own counters."""
    scalars = {name: value for name, value in metrics.items() if torch.is_tensor(value) and value.numel() == 1}
    return {name: float(value.detach()) for name, value in scalars.items() if name not in ("step", "epoch")}


def _batch_size(trainer: Any) -> int:
    return int(getattr(trainer.train_dataloader, "batch_size", 0) or 0)


def _count_samples(batch: Any) -> int:
    """Return the length of the first array in a batch, or 0."""
    if hasattr(batch, "num_graphs"):
        return int(batch.num_graphs)
    if isinstance(batch, Mapping):
        batch = [*batch.values()]
    if isinstance(batch, list | tuple):
        return next(filter(None, map(_count_samples, batch)), 0)
    return len(batch) if getattr(batch, "ndim", 0) else 0
