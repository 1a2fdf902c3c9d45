"""The `OutsideState` of transformers' Trainer: where its search begins, and its copy for a finished call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.torch_outside_state import OutsideState, State, by_class_names
from hpctrain.adopt.torch_slot_values import copied
from hpctrain.adopt.torch_trainer_variables import trainer_variables
from hpctrain.adopt.torch_weight_copies import WeightCopies

if TYPE_CHECKING:
    from hpctrain.checks.resume.resume_check import LoopVariables

# The search leaves out the attributes that the library's Trainer sets, but the script gives or extends these.
_OF_SCRIPT = (
    "state",
    "args",
    "optimizer",
    "train_dataset",
    "data_collator",
    "compute_loss_func",
    "compute_metrics",
)


def variables_of_call(trainer: Any) -> LoopVariables:
    """Return those that a resume is compared by."""
    roots = {"trainer": trainer, **by_class_names(trainer.callback_handler.callbacks)}
    roots |= {"dataset": trainer.train_dataset, "data_collator": trainer.data_collator}
    optimizers = [trainer.optimizer, getattr(trainer.optimizer, "optimizer", None)]  # accelerate wraps it
    return trainer_variables(trainer.model, roots, [*optimizers, trainer.lr_scheduler])


def outside_state_of(run: AdoptedRun, trainer: Any) -> OutsideState:
    """Call it before the callbacks' `on_train_begin`."""

    def roots() -> dict[str, Any]:
        given = {name: getattr(trainer, name, None) for name in _OF_SCRIPT}
        return {"trainer": trainer, **by_class_names(trainer.callback_handler.callbacks), **given}

    known = {"scheduler": trainer.lr_scheduler}
    if trainer.model_wrapped is not trainer.model:
        known["wrapped model"] = trainer.model_wrapped
    return OutsideState(run, trainer.model, roots, known)


def lasting_copy(copies: WeightCopies, number: int, common: State, own: State) -> tuple[State, State]:
    """Return what `collect` has returned, as later checkpoints hold it. It may have a whole model. All ranks."""
    tensors: list[Any] = []
    copied(common, tensors.append)
    kept = iter(copies.copy(f"{number}-outside", {str(index): tensor for index, tensor in enumerate(tensors)}).values())
    return copied(common, lambda _: next(kept)), copied(own, lambda tensor: tensor.detach().to("cpu", copy=True))
