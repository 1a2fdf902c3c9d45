"""`ResumedTrainCall`: a call of `Trainer.train()` of which the run's checkpoint has the state.

The Trainer resumes from a temporary folder that holds only a step number, which sends its loop to the right epoch and
batch. All else comes from the run, unless the Trainer has saved the call itself: then the folder also has links to
those files. A finished call gets a loop of no epochs, which leaves the Trainer as it was then.
"""

from __future__ import annotations

import json
import os.path
import shutil
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import TrainerState

from hpctrain.adopt import transformers_state as states
from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.torch_loader_replay import set_generator_states
from hpctrain.adopt.transformers_call import Method, TrainCall
from hpctrain.arrays.global_generators import generators_kept
from hpctrain.base.formatting import listed
from hpctrain.base.fresh_files import afresh
from hpctrain.base.notes import warning
from hpctrain.errors import SettingsError


class ResumedTrainCall(TrainCall):
    """All ranks."""

    def __init__(self, run: AdoptedRun, trainer: Any, stored: states.StoredCalls, number: int) -> None:
        super().__init__(run, trainer, stored, number)
        self._common = stored.common[number]
        self._of_rank = stored.of_rank[number]
        self._is_in_folder = self._common.get("is_in_folder", False)
        self._is_finished = False
        self._has_arrived = False
        self._until_arrival = self._undo.enter_context(ExitStack())

    def train(self, train_from: Method, folder: Any) -> Any:
        self._asks_to_resume = bool(folder)
        if folder:
            self._run.note(f"the run resumes from its own checkpoint: resume_from_checkpoint={folder} is not used")
        before, now = self._common.get("sharding") or "no FSDP", self.folders.sharding or "no FSDP"
        if before != now:
            raise SettingsError(
                f"the checkpoint was written with {before}, and cannot be loaded with {now}: undo that, or use "
                "another run.dir"
            )
        output = super().train(train_from, str(self._create_folder()))
        if self._is_finished and isinstance(output, tuple):
            return type(output)(*json.loads(self._common["output"]))
        return output

    def _create_folder(self) -> Path:
        # The Trainer reads its generators only after it has fetched the first batch.
        lifetime = self._undo if self._is_in_folder else self._until_arrival
        temporary = lifetime.enter_context(TemporaryDirectory(prefix="hpctrain-"))
        folder = Path(temporary, f"checkpoint-{self._common['step']}")
        folder.mkdir()
        self._state_file = folder / TRAINER_STATE_NAME
        if not self._is_in_folder:
            self._state_file.write_text("{}")
            self._wrap(self._trainer, "_load_from_checkpoint", lambda *_, **__: None)
            return folder
        for path in self.folders.path("last").iterdir():
            if path.name == TRAINER_STATE_NAME:
                shutil.copyfile(path, self._state_file)
            else:
                (folder / path.name).symlink_to(path)
        self._wrap(self._trainer, "_load_rng_state", _keep_generators)
        if self.folders.sharding == "FSDP 1 and SHARDED_STATE_DICT":
            self._wrap(self._trainer, "_load_optimizer_and_scheduler", self.folders.create_optimizer_state)
        return folder

    def set_initial_training_values(self, original: Method, args: Any, _: Any, *more: Any) -> Any:
        num_epochs, *values = super().set_initial_training_values(original, args, _, *more)
        plan, before, step = self._plan, self._common["plan"], self._common["step"]
        is_longer = plan["length"] != before["length"] and plan["max_steps"] > step >= before["max_steps"]
        is_last = self._number == max(self._stored.common)
        is_continued = is_longer or (step < plan["max_steps"] and self._is_continued_by_script())
        if "output" in self._common and not (is_continued and is_last):
            self._is_finished = self._has_ended = True
            self._run.note(f"call {self._number} of train() has ended after {step} steps, and is not repeated")
        else:
            self._check_plan(before)
        position = self._end_position = self._common["position"]
        state = TrainerState(train_batch_size=args.train_batch_size)
        state.global_step = position["epoch"] * self._steps_per_epoch + position["steps"]
        state.compute_steps(args, plan["max_steps"])  # type: ignore[no-untyped-call]
        state.save_to_json(str(self._state_file))
        self._is_in_pass = position["steps"] < self._steps_per_epoch
        self._has_same_batches = all(plan[key] == before[key] for key in ("ranks", "accumulation"))
        self._has_steps = not self._is_finished and step < plan["max_steps"]
        if not self._has_steps:
            num_epochs = 0
        return num_epochs, *values

    def _is_continued_by_script(self) -> bool:
        """A script may end its training before a time limit of its own, and pass its last folder to the next start."""
        return self._asks_to_resume and self._run.was_completed and not states.has_converged(self._common["progress"])

    def _check_plan(self, before: states.State) -> None:
        plan = self._plan
        if plan["batch_size"] != before["batch_size"]:
            raise SettingsError(
                f"a step had {before['batch_size']} samples on {before['ranks']} ranks, and would now have "
                f"{plan['batch_size']} on {plan['ranks']}, which shifts the data and the schedule: keep ranks x "
                "per_device_train_batch_size x gradient_accumulation_steps, or start again in another run.dir"
            )
        if plan["epoch_steps"] != before["epoch_steps"]:
            raise SettingsError(
                f"an epoch had {before['epoch_steps']} steps, and would now have {plan['epoch_steps']}: restore the "
                "data, or start again in another run.dir"
            )

    def _load_start(self) -> None:
        """Callbacks must see the weights and the progress when training begins."""
        if not self._is_in_folder:
            self._load_weights()
        elif self._plan["ranks"] == self._common["plan"]["ranks"]:
            self._check_loaded()
        self._as_loaded = states.fingerprint(self._trainer)
        self._load_small_state()

    def _load_weights(self) -> None:
        if self._is_in_folder:
            self.folders.load_weights("last")
        elif weights := self._stored.read(self._number, "weights"):
            states.load_model(self._trainer.model, weights, {})

    def _check_loaded(self) -> None:
        """The Trainer only warns of weights that its files lack, and silently goes on without an optimizer's file."""
        saved, loaded = self._of_rank["fingerprint"], states.fingerprint(self._trainer)
        unknown = sorted(saved.keys() ^ loaded.keys())
        changed = [name for name in saved if saved[name] != loaded.get(name)]
        for unknown_on_rank, changed_on_rank in self._run.world.comm.gather_objects((unknown, changed)):
            if unknown_on_rank:
                raise states.other_model_error(unknown_on_rank)
            if changed_on_rank:
                self._run.doubt(f"the Trainer has not restored {listed(changed_on_rank[:3])} from its own files")
                return

    def _load_small_state(self) -> None:
        trainer = self._trainer
        if self._is_in_folder:
            states.load_small_buffers(trainer.model, self._of_rank["buffers"])
        elif self._of_rank["buffers"]:
            trainer.model.load_state_dict(self._of_rank["buffers"], strict=False)
        states.load_progress(trainer, self._common["progress"])
        states.load_unlogged_sums(trainer, self._of_rank["sums"])
        # Without that folder the Trainer would fail. After a finished call it may hold the files of a later one.
        present = self._run.session.world.ranks.once(self._present_best_folder)
        self._best_folder = present or trainer.state.best_model_checkpoint
        trainer.state.best_model_checkpoint = None if self._is_finished else present

    def _present_best_folder(self) -> str | None:
        """The project may have been moved or copied, and its output_dir with it."""
        saved = self._trainer.state.best_model_checkpoint
        if not saved:
            return None
        folders = os.path.join(self._trainer.args.output_dir, Path(saved).name), saved
        return next((folder for folder in folders if os.path.isdir(afresh(folder))), None)

    def on_train_begin(self, original: Method, args: Any, state: Any, control: Any) -> Any:
        control = super().on_train_begin(original, args, state, control)
        self._until_arrival.callback(setattr, args, "eval_on_start", args.eval_on_start)
        args.eval_on_start = False
        if not (self._has_steps and self._is_in_pass):
            self._arrive()
        return control

    def skip_first_batches(self, original: Method, loader: Any, num_batches: int) -> Any:
        if self._has_same_batches:
            num_batches = self._common["position"]["skipped"]
        return super().skip_first_batches(original, loader, num_batches) if num_batches else loader

    def _before_pass(self, loader: Any) -> None:
        self._loader = loader
        if not self._has_arrived:
            self._arrive()
        super()._before_pass(loader)
        self._until_arrival.close()

    def _arrive(self) -> None:
        """Load all, which undoes what callbacks have repeated at the start of training and of the epoch."""
        trainer = self._trainer
        self._has_arrived = True
        if any(self._run.world.comm.gather_objects(states.fingerprint(trainer) != self._as_loaded)):
            self._load_weights()
            if self._is_in_folder:
                trainer._load_optimizer_and_scheduler(str(self._state_file.parent))
        self._load_small_state()
        saved = self._stored.read(self._number, "optimizers")
        self._stored.drop(self._number, "optimizers")
        for name, part in states.optimizer_parts(trainer).items():
            if name in saved:
                part.load_state_dict(saved[name])
        self._run.optimizer_edits.after_load()
        self._load_outside(streams=False)  # the batches that are read again may depend on it
        if self._has_steps:
            self._stored.drop(self._number, "weights")
            self._resume_loader()
        elif self._has_same_batches:  # the collator's generator also serves evaluations and later calls
            self._loader.resume({**self._of_rank["loader"], "passes": 0, "is_over": True}, in_pass=False)
        # Only the first pass of persistent workers draws a seed from the generator that dropout uses too.
        for name in self._common["persistent_loaders"]:
            if trainer.eval_dataset is not None:
                loader = trainer.get_eval_dataloader(None if name == "eval" else name)
                getattr(loader, "base_dataloader", loader).__iter__()
        self._load_outside(streams=True)
        if self._has_steps:
            self._stored.drop(self._number, "outside")
        set_generator_states(self._of_rank["generators"])
        if self._run.resume_check:
            if difference := self._loader.replay.difference:
                self._run.resume_check.add_difference(*difference)
            self._run.resume_check.arrive()
        if not self._has_steps:
            self._run.confirm_finished()
        self._run.timer.restart()

    def _load_outside(self, *, streams: bool) -> None:
        saved = self._common.get("outside", {}), self._of_rank.get("outside", {})
        self._outside.load(saved, self._trainer.args.device, same_batches=self._has_same_batches, streams=streams)

    def _resume_loader(self) -> None:
        if self._trainer.args.ignore_data_skip and self._is_in_pass:
            self._run.note("because of ignore_data_skip, the data of this epoch begin again")
        elif self._has_same_batches:
            self._loader.resume(self._of_rank["loader"], in_pass=self._is_in_pass)
        else:
            self._run.note(
                "the ranks or the accumulation have changed: the Trainer's default sampler goes on with the unused "
                "samples of this epoch, but another sampler may repeat some and leave out others"
            )

    def on_train_end(self, original: Method, *args: Any) -> Any:
        trainer = self._trainer
        self._until_arrival.close()
        self._store_end()
        if trainer.args.load_best_model_at_end and not trainer.state.best_model_checkpoint:
            self._load_best_of_run()
        if self._is_finished:
            trainer.state.best_model_checkpoint = self._best_folder
        return original(*args)

    def _load_best_of_run(self) -> None:
        weights, buffers = self._best_state()
        if self.folders.has("best"):
            self.folders.load_weights("best")
        elif weights:
            states.load_model(self._trainer.model, weights, buffers)
        elif self._best_folder:
            text = f"the best checkpoint {self._best_folder} is gone, so the model keeps its last weights"
            self._run.note(warning("best-checkpoint-gone", text))


def _keep_generators(original: Method, *args: Any, **kwargs: Any) -> None:
    """A subclass may load generators of its own there. The global ones come from the run, at the right moment."""
    with generators_kept():
        original(*args, **kwargs)
