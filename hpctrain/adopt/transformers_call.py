"""`TrainCall`: one call of `Trainer.train()`, whose steps the run counts and whose state it saves.

A save takes place just before the Trainer fetches the batches of a step, when the logs, evaluation and own checkpoint
of the step before are done. No callback is called there, so methods of the Trainer are wrapped during the call.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import transformers.trainer
from transformers.trainer_pt_utils import find_batch_size
from transformers.trainer_utils import has_length

from hpctrain.adopt import transformers_state as states
from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.torch_loader_replay import generator_states
from hpctrain.adopt.torch_prepared_loader import ReplayedLoader
from hpctrain.adopt.transformers_folders import TrainerFolders
from hpctrain.adopt.transformers_outside import lasting_copy, outside_state_of, variables_of_call
from hpctrain.base.fresh_files import afresh
from hpctrain.run.draws.recurrent_dropout import UNSAVED_DROPOUT, has_cudnn_dropout
from hpctrain.torch_support import patches

Method = Callable[..., Any]

_WRAPPED_METHODS = (
    *("get_train_dataloader", "set_initial_training_values", "get_batch_samples", "training_step", "log"),
    *("_load_best_model", "_load_optimizer_and_scheduler"),
)
_WRAPPED_EVENTS = ("on_train_begin", "on_epoch_end", "on_step_end", "on_save", "on_train_end")


class TrainCall:
    """Each wrapper has the name of the method that it wraps, and gets that method first. All ranks.

    Attributes:
        step_values: the figures of the step that is under way; empty between steps.
    """

    def __init__(self, run: AdoptedRun, trainer: Any, stored: states.StoredCalls, number: int) -> None:
        self._run = run
        self._trainer = trainer
        self._stored = stored
        self._number = number
        self._undo = ExitStack()
        self.step_values: dict[str, Any] = {}
        self._num_samples = 0
        self._awaits_log = False
        self._checked_step = run.num_steps  # the last after which a save was considered
        # `skipped`: the batches of this epoch that the Trainer itself has left out, as for its own checkpoint.
        self._position = {"epoch": 0, "steps": 0, "skipped": 0}
        self._end_position = self._position
        self.folders = TrainerFolders(run, trainer, number)
        self._best: tuple[states.State, states.State] | None = None  # of this start
        self._num_weights = sum(array.numel() for array in trainer.model.parameters())  # FSDP 1 would count a shard
        self._has_ended = False

    def train(self, train_from: Method, folder: Any) -> Any:
        """Return what `train_from(folder)` returns. `folder` is the script's `resume_from_checkpoint`."""
        trainer = self._trainer
        held_out = trainer.eval_dataset.values() if isinstance(trainer.eval_dataset, dict) else [trainer.eval_dataset]
        for dataset in (trainer.train_dataset, *held_out):
            if dataset is not None:
                self._run.check_dataset(dataset, None, self._number)
        with self._undo:
            for name in _WRAPPED_METHODS:
                self._wrap(trainer, name, getattr(self, name))
            for name in _WRAPPED_EVENTS:
                self._wrap(trainer.callback_handler, name, getattr(self, name))
            if hasattr(trainer, "get_resumed_dataloader"):
                self._wrap(trainer, "get_resumed_dataloader", self.skip_first_batches)
            else:
                self._wrap(transformers.trainer, "skip_first_batches", self.skip_first_batches)
            output = train_from(folder)
        common = self._stored.common[self._number]
        if "output" not in common:
            common["output"] = self._run.session.world.ranks.once(lambda: states.as_json(output))
            self._run.save_now()
            if self._run.is_ending:
                self._run.save_or_stop()
        self._stored.drop(self._number, "optimizers")  # the script may need that memory
        return output

    def _wrap(self, owner: Any, name: str, wrapper: Method) -> None:
        self._undo.callback(patches.wrap_method(patches.TRAINER_CALL, owner, name, wrapper))

    # The start

    def get_train_dataloader(self, original: Method) -> Any:
        if hasattr(self, "_loader"):  # only the first is that of the loop
            return original()
        self._loader: Any = ReplayedLoader(original(), self._run.note, self._before_pass)
        return self._loader

    def skip_first_batches(self, original: Method, loader: Any, num_batches: int) -> Any:
        self._position["skipped"] = num_batches
        return type(loader)(original(loader.original, num_batches), self._run.note, self._before_pass)

    def _before_pass(self, loader: Any) -> None:
        self._loader = loader
        self._stored.read_rest()  # here it delays no stop

    def set_initial_training_values(self, original: Method, args: Any, _: Any, *more: Any) -> Any:
        values = original(args, self._loader.original, *more)
        self._steps_per_epoch: int = values[1]  # for a stream, the steps of the whole call
        self._plan = {
            "max_steps": values[-1],
            "length": [args.max_steps, args.num_train_epochs],
            "epoch_steps": self._steps_per_epoch if has_length(self._loader) else 0,
            "batch_size": self._trainer.get_total_train_batch_size(args),
            "ranks": args.world_size,
            "accumulation": args.gradient_accumulation_steps,
        }
        return values

    def _load_optimizer_and_scheduler(self, original: Method, *args: Any, **kwargs: Any) -> None:
        self._record_options()
        original(*args, **kwargs)

    def _record_options(self) -> None:
        """Call it before any load: only the first call for an optimizer counts."""
        optimizer = self._trainer.optimizer
        parts = {f"call {self._number}": getattr(optimizer, "optimizer", optimizer)}  # inside Accelerate's wrapper
        self._run.optimizer_edits.before_load(parts, is_resumed=self._number in self._stored.common)

    def on_train_begin(self, original: Method, args: Any, state: Any, control: Any) -> Any:
        run, trainer = self._run, self._trainer
        trainer.callback_handler.train_dataloader = self._loader.original
        epoch, steps = divmod(state.global_step, self._steps_per_epoch)
        self._position.update(epoch=epoch, steps=0 if args.ignore_data_skip else steps)
        self._base = states.large_base(trainer.model)
        if self._base:
            run.note("checkpoints leave out the frozen weights of the peft model: load the same ones at each start")
        if args.ignore_data_skip:
            run.doubt("with ignore_data_skip the data of an epoch begin again")
        if has_cudnn_dropout([trainer.model]):
            run.doubt(UNSAVED_DROPOUT)
        self._outside = outside_state_of(run, trainer)
        self._record_options()
        self._load_start()
        run.check_steps(trainer.model, trainer.model_wrapped, [trainer.optimizer], args.world_size)
        if run.is_observed:
            run.trained = {"model": trainer.model, **states.optimizer_parts(trainer)}
        if not self._stored.is_past(self._number):
            run.begin_training(
                model=type(trainer.model).__name__,
                weights=trainer.model.parameters(),
                num_weights=self._num_weights,
                batch_size=self._plan["batch_size"],
                epochs=state.num_train_epochs if self._plan["epoch_steps"] else 0,
                total_steps=run.num_steps + max(state.max_steps - state.global_step, 0),
            )
        control = original(args, state, control)
        self._outside.mark_begun()
        if run.resume_check:
            run.resume_check.begin(partial(variables_of_call, trainer), self._number)
        return control

    def _load_start(self) -> None:
        """A new run counts on from the checkpoint that the script names, unless its step limit lies before that."""
        run, step = self._run, self._trainer.state.global_step
        if not run.num_steps and not 0 < run.settings.max_steps <= step:
            run.num_steps = self._checked_step = step

    # The steps

    def get_batch_samples(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        run = self._run
        self._outside.look_early()
        if run.is_ending or (self._checked_step != run.num_steps and run.is_save_due):
            if not run.step_end.is_saved:
                self._store(self._position, copies=False)
            run.save_or_stop()
        self._checked_step = run.num_steps
        with run.timer.section("data"):
            batches, num_items = original(*args, **kwargs)
        if batches:
            self._position["steps"] += 1
            self.step_values = {"loss": 0.0}
            rate = self._trainer.optimizer.param_groups[0].get("lr")
            if rate is not None:
                self.step_values["learning_rate"] = float(rate)
        for batch in batches:
            num_samples = find_batch_size(batch) or self._trainer.args.train_batch_size  # type: ignore[no-untyped-call]
            self._num_samples += num_samples
            if run.resume_check:
                run.resume_check.add_batch(batch)
            for service in run.services:
                service.on_batch(batch, num_samples)
        if run.checks:
            run.checks.add_batch(batches)
        return batches, num_items

    def training_step(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        loss = original(*args, **kwargs)
        self.step_values["loss"] = self.step_values.get("loss", 0.0) + loss.detach().float()
        return loss

    def on_step_end(self, original: Method, *args: Any) -> Any:
        control = original(*args)
        self._awaits_log = control.should_log  # whose figures belong to this step
        if not self._awaits_log:
            self._end_step()
        return control

    def log(self, original: Method, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        if self._awaits_log:
            self._awaits_log = False
            self._end_step()

    def _end_step(self) -> None:
        values = {name: float(value) for name, value in self.step_values.items()}
        epoch, epochs_done = self._position["epoch"], self._trainer.state.epoch
        self._run.agree_on_step(values, local_samples=self._num_samples, epoch=epoch, epochs_done=epochs_done)
        self.step_values = {}
        self._num_samples = 0

    def on_epoch_end(self, original: Method, *args: Any) -> Any:
        self._end_position = self._position
        self._position = {"epoch": self._position["epoch"] + 1, "steps": 0, "skipped": 0}
        return original(*args)

    def on_save(self, original: Method, args: Any, state: Any, control: Any) -> Any:
        if args.load_best_model_at_end and state.best_global_step == state.global_step:
            self.folders.forget("best")
            self._best = ({}, {}) if self.folders.is_used else self._copy_model("best")
        with self.folders.watching_callbacks():
            control = original(args, state, control)
        self._run.timer.restart()
        return control

    # Saves, and the end

    def _load_best_model(self, original: Method) -> None:
        self._store_end()
        afresh(self._trainer.state.best_model_checkpoint or "")  # a node that misses it keeps its last weights
        original()
        if self.folders.is_used:  # a later call may overwrite the script's own folder
            self.folders.write("best")

    def on_train_end(self, original: Method, *args: Any) -> Any:
        self._store_end()
        return original(*args)

    def _store_end(self) -> None:
        """More epochs would go on from the last weights, so those are copied before the best ones replace them."""
        if not self._has_ended:
            self._has_ended = True
            self._store(self._end_position, copies=True)

    def _store(self, position: dict[str, int], *, copies: bool) -> None:
        """Prepare a save. Raises NonFiniteLossError."""
        trainer, ranks = self._trainer, self._run.session.world.ranks
        self._run.check_weights(trainer.model)
        if self._run.resume_check:
            self._run.resume_check.record(has_next_step=not self._has_ended)
        best = self._best_state()
        self._stored.drop(self._number, "weights", "best", "optimizers")
        self._stored.read_rest()
        common, of_rank = self._weights_and_optimizers(copies=copies)
        optimizers = common.get("optimizers") or [*trainer.optimizer.state.values()]
        outside, own_outside = self._outside.collect([*trainer.model.parameters(), optimizers])
        if copies:
            outside, own_outside = lasting_copy(self._stored.copies, self._number, outside, own_outside)
        self._stored.common[self._number] = {
            **common,
            "label": self._stored.label,
            "step": trainer.state.global_step,
            "plan": self._plan,
            "position": dict(position),
            "progress": ranks.once(lambda: states.progress_of(trainer)),
            "best": best[0],
            "outside": outside,
            "persistent_loaders": [*getattr(trainer, "_eval_dataloaders", ())],
        }
        self._stored.of_rank[self._number] = {
            **of_rank,
            "best": best[1],
            "generators": generator_states(),
            "loader": self._loader.replay.state_dict(),
            "outside": own_outside,
            "sums": states.unlogged_sums(trainer),
        }

    def _weights_and_optimizers(self, *, copies: bool) -> tuple[states.State, states.State]:
        """Return their entries in the common record, and in that of this rank."""
        trainer = self._trainer
        if self.folders.is_used and self.folders.write("last"):
            of_rank = {"buffers": states.small_buffers(trainer.model), "fingerprint": states.fingerprint(trainer)}
            return {"is_in_folder": True, "sharding": self.folders.sharding}, of_rank
        self.folders.forget("last")
        weights, buffers = self._copy_model("weights") if copies else states.model_state(trainer.model, self._base)
        optimizers = {name: part.state_dict() for name, part in states.optimizer_parts(trainer).items()}
        return {"weights": weights, "optimizers": optimizers}, {"buffers": buffers}

    def _copy_model(self, key: str) -> tuple[states.State, states.State]:
        weights, buffers = states.model_state(self._trainer.model, self._base)
        return self._stored.copies.copy(f"{self._number}-{key}", weights), states.on_host(buffers)

    def _best_state(self) -> tuple[states.State, states.State]:
        """Return the best weights and buffers so far; empty if the run holds none."""
        of_rank = self._stored.of_rank.get(self._number, {})
        return self._best or (self._stored.read(self._number, "best"), of_rank.get("best", {}))
