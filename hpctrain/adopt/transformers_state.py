"""What a run stores of transformers' Trainer, and how a Trainer gets it back."""

from __future__ import annotations

import json
from typing import Any

import torch
from transformers.trainer_callback import ExportableState, TrainerState

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.call_labels import train_label
from hpctrain.adopt.call_numbers import CallNumbers, Label
from hpctrain.adopt.torch_weight_copies import WeightCopies, checksums
from hpctrain.base.formatting import listed
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.errors import SettingsError
from hpctrain.run.saving.model_state import ArraysBelow
from hpctrain.run.saving.state_tree import decode, keys_below
from hpctrain.run.saving.tracked_format import owner_prefix

FORMAT = 3  # 1 has no calls that the Trainer saves itself; 2 does not say which entries training has changed
State = dict[str, Any]

_MOST_BYTES_OF_BASE = 2**28  # of the frozen weights of a peft model
_MOST_BYTES_OF_BUFFER = 2**22  # that is stored beside the Trainer's own files
_LARGE = ("weights", "best", "optimizers")
_PROGRESS = ("epoch", "global_step", "num_input_tokens_seen", "total_flos", "log_history")
_OF_BEST = ("best_metric", "best_global_step", "best_model_checkpoint")


class _Records(dict[Any, Any]):
    may_be_infinite = True  # such as the best score of a callback; `TrainCall` checks the weights


class StoredCalls:
    """The state of each call of `train()`, by its number. All ranks.

    Attributes:
        common: what is the same on all ranks, and so is written once. Its large entries need `read`.
        of_rank: generators, buffers and the position of the loader.
        label: that of the present call.
    """

    def __init__(self, run: AdoptedRun) -> None:
        """Loads those of a resumed run. Raises SettingsError for another format."""
        self._run = run
        self.label: Label = {}
        self.numbers = CallNumbers(run, run.note)
        self.copies = WeightCopies(run)
        self.common: dict[int, State] = {}
        self.of_rank: dict[int, State] = _Records()
        self._unread: set[tuple[int, str]] = set()
        state = _Records(format=FORMAT, calls=self.common)
        if run.checkpoint and "transformers" in run.checkpoint.state.get("tracked", {}).get("objects", {}):
            self._read_small_entries(run.checkpoint)
            run.tracked.objects["transformers"] = state  # `track` loads only new names
        run.track(transformers=state, transformers_of_rank=self.of_rank)

    def _read_small_entries(self, checkpoint: Checkpoint) -> None:
        tracked, world = checkpoint.state["tracked"], self._run.world
        rank = world.rank if tracked["world_size"] == world.size else 0
        owner = owner_prefix(rank, is_own=tracked["objects"]["transformers"]["is_own"])
        read = self._read_array = ArraysBelow(checkpoint, f"{owner}/transformers/").read
        version = decode(read, below=("format",))
        if version not in range(1, FORMAT + 1):
            raise SettingsError(
                f"the Trainer's state in the checkpoint has format {version!r}, but this version of hpctrain "
                f"reads formats up to {FORMAT}: install a newer one"
            )
        for number in keys_below(read, ("calls",)):
            record = self.common[number] = {}
            for key in keys_below(read, ("calls", number)):
                if key in _LARGE:
                    self._unread.add((number, key))
                else:
                    record[key] = decode(read, below=("calls", number, key))

    def read(self, number: int, key: str) -> State:
        """Return a call's "weights", "best" or "optimizers". What comes from the checkpoint is not kept."""
        if (number, key) in self._unread:
            entry = decode(self._read_array, below=("calls", number, key), on_host=key != "optimizers")
        else:
            entry = self.common.get(number, {}).get(key, {})
        return dict(entry)

    def drop(self, number: int, *keys: str) -> None:
        """Leave these entries of a call out of later checkpoints."""
        for key in keys:
            self._unread.discard((number, key))
            self.common.get(number, {}).pop(key, None)

    def read_rest(self) -> None:
        """Before a save, which may prune the checkpoint: take from that what later ones must hold too."""
        for number, key in sorted(self._unread):
            if number in self.common and key != "optimizers":
                self.common[number][key] = self.copies.copy(f"{number}-{key}", self.read(number, key))
            elif number in self.common and "output" not in self.common[number]:
                self.common[number][key] = self.read(number, key)
        self._unread.clear()

    def next_number(self, trainer: Any) -> int:
        """Return the number of the call that begins. Raises SettingsError."""
        self.label = train_label(self._run, trainer)
        finished = [number for number, call in self.common.items() if "output" in call]
        return self.numbers.begin(self.label, self.common, finished)

    def is_past(self, number: int) -> bool:
        """Return whether an earlier start has finished this call and begun a later one. Number 0 precedes all."""
        return number < max(self.common, default=0) and "output" in self.common.get(number, {"output": ""})


def large_base(model: Any) -> set[str]:
    """Return the names of the frozen weights of a large peft model, which Trainer does not save either."""
    frozen = {name: array.nbytes for name, array in model.named_parameters() if not array.requires_grad}
    if hasattr(model, "peft_config") and sum(frozen.values()) > _MOST_BYTES_OF_BASE:
        return {*frozen}
    return set()


def model_state(model: Any, base: set[str]) -> tuple[State, State]:
    """Return the weights, tied ones once, and the rest of `state_dict()`, which may differ by rank."""
    weights = {name: array for name, array in model.named_parameters() if array.requires_grad or name not in base}
    ids = {*map(id, model.parameters())}
    buffers = {
        name: value
        for name, value in model.state_dict(keep_vars=True).items()
        # Quantized weights have their scales below their own name.
        if id(value) not in ids and name.rpartition(".weight.")[0] + ".weight" not in base
    }
    return weights, buffers


def on_host(state: State) -> State:
    """Return a copy in host memory."""
    return {
        name: value.detach().to("cpu", copy=True) if hasattr(value, "to") else value for name, value in state.items()
    }


def small_buffers(model: Any) -> State:
    """Return copies of this rank's buffers, such as those of BatchNorm: the Trainer saves only those of rank 0."""
    buffers = {name: array for name, array in model.named_buffers() if array.nbytes <= _MOST_BYTES_OF_BUFFER}
    return on_host({name: array for name, array in buffers.items() if not hasattr(array, "to_local")})


def load_small_buffers(model: Any, buffers: State) -> None:
    """Load what `small_buffers` has returned, without `load_state_dict`, for which FSDP gathers the weights."""
    for name, array in model.named_buffers():
        if name in buffers and buffers[name].shape == array.shape:
            array.detach().copy_(buffers[name])


def fingerprint(trainer: Any) -> State:
    """Return a few numbers, by names for messages, that show if this rank's weights or its optimizer are others."""
    optimizer = trainer.optimizer
    # One sum for all, and no counters: FSDP adds zeros for weights that have had no gradient.
    values = (value for state in optimizer.state.values() if isinstance(state, dict) for value in state.values())
    moments = {str(number): value for number, value in enumerate(values) if torch.is_tensor(value) and value.ndim}
    return {
        **checksums(dict(trainer.model.named_parameters())),
        "the learning rates": [float(group.get("lr") or 0) for group in optimizer.param_groups],
        "the optimizer's state": sum(checksums(moments).values()),
    }


def load_model(model: Any, weights: State, buffers: State) -> None:
    """Raises SettingsError if the weights are those of another model."""
    present = dict(model.named_parameters())
    changed = [name for name, array in weights.items() if name not in present or present[name].shape != array.shape]
    changed += [name for name, array in present.items() if array.requires_grad and name not in weights]
    if changed:
        raise other_model_error(changed)
    for name, array in weights.items():
        present[name].detach().copy_(array)
    if buffers:
        model.load_state_dict(buffers, strict=False)


def other_model_error(names: list[str]) -> SettingsError:
    """Return the refusal of a model in which these weights are new, missing or of another shape."""
    return SettingsError(
        f"{len(names)} weights of the model, such as {listed(names[:2])}, do not fit those of the checkpoint: "
        "create the model as before, or start again in another run.dir"
    )


def optimizer_parts(trainer: Any) -> State:
    """Return the objects with a `state_dict` that update the weights."""
    parts = {"optimizer": trainer.optimizer, "scheduler": trainer.lr_scheduler, "scaler": trainer.accelerator.scaler}
    return {name: part for name, part in parts.items() if hasattr(part, "state_dict")}


def as_json(value: Any) -> str:
    """Logs are stored as text, since a NaN among them is no reason to distrust a checkpoint."""
    return json.dumps(value, default=lambda item: item.tolist() if hasattr(item, "tolist") else str(item))


def progress_of(trainer: Any) -> str:
    """Return the counters and logs of the Trainer, and the states of its callbacks."""
    state = {name: getattr(trainer.state, name) for name in (*_PROGRESS, *_OF_BEST)}
    callbacks: dict[str, list[State]] = {}
    for callback in _stateful_callbacks(trainer):
        callbacks.setdefault(type(callback).__name__, []).append(callback.state())
    return as_json({"state": state, "callbacks": callbacks})


def load_progress(trainer: Any, text: str) -> None:
    """Load what `progress_of` has returned."""
    progress = json.loads(text)
    vars(trainer.state).update(progress["state"])
    callbacks = _stateful_callbacks(trainer)
    for callback in callbacks:
        if states := progress["callbacks"].get(type(callback).__name__):
            saved = states.pop(0)
            if trainer.args.restore_callback_states_from_checkpoint:
                vars(callback).update(vars(type(callback)(**saved.get("args", {}))))
            vars(callback).update(saved.get("attributes", {}))
    trainer.state.stateful_callbacks = TrainerState(stateful_callbacks=[*callbacks, trainer.control]).stateful_callbacks


def has_converged(progress: str) -> bool:
    """Return whether an EarlyStoppingCallback had run out of patience, by the result of `progress_of`."""
    return any(
        state["attributes"]["early_stopping_patience_counter"] >= state["args"]["early_stopping_patience"]
        for states in json.loads(progress)["callbacks"].values()
        for state in states
        if "early_stopping_patience" in state.get("args", ())
    )


def _stateful_callbacks(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.callback_handler.callbacks if isinstance(callback, ExportableState)]


def unlogged_sums(trainer: Any) -> State:
    """Return what this rank has added up since the Trainer's last log. Version 4 keeps the loss out of reach."""
    sums = {"flos": trainer.current_flos, "loss": "0", "since": trainer.state.global_step}
    if hasattr(trainer, "_tr_loss"):
        sums.update(loss=repr(trainer._tr_loss.item()), since=trainer._globalstep_last_logged)
    return sums


def load_unlogged_sums(trainer: Any, sums: State) -> None:
    """Load what `unlogged_sums` has returned. The Trainer's final figures are those of this start, as is its custom."""
    trainer.current_flos = sums["flos"]
    trainer._initial_num_input_tokens_seen = trainer.state.num_input_tokens_seen
    trainer._initial_global_step = trainer._globalstep_last_logged = trainer.state.global_step
    if hasattr(trainer, "_tr_loss"):
        trainer._tr_loss.fill_(float(sums["loss"]))
        trainer._total_loss_scalar = -float(sums["loss"])
        trainer._globalstep_last_logged = sums["since"]
