"""A task does not get the model of a run that was trained for another: of another fold, or another point of a sweep."""

from __future__ import annotations

from hpctrain.base.formatting import listed
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.errors import SettingsError
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.train.trainer import Trainer

_OF_SWEEPS = ("optimizer.", "schedule.", "model.")


def check_same_task(loaded: LoadedJob, trainer: Trainer, checkpoint: Checkpoint) -> tuple[str, ...]:
    """Raise SettingsError in that case; else returns notes.

    A run may train on with other arguments, such as another rate. But another fold has been trained on the validation
    data, and a run without a step left would pass for the result of the new arguments.
    """
    start, stated = loaded.start, loaded.start.request.statement
    if start.run is None or start.source:
        return ()
    names = stated.other_arguments(start.run.statement)
    if "task.options" in loaded.changes:
        names.append("task.options")
    test_data = trainer.data.test_fingerprint
    has_other_data = checkpoint.state.get("test_data", test_data) != test_data
    # The same script may pass a time or a temporary path, which differs at each launch.
    is_over = checkpoint.step >= trainer.total_steps and not (start.is_same_command and start.request.is_restart)
    is_guessed = bool(stated.task) and not start.request.run.dir  # `fit` has taken the newest run
    settings = [name for name in loaded.changes if name.startswith(_OF_SWEEPS)]
    if names:
        difference, is_refused = f"other arguments of the task ({listed(names)})", has_other_data or is_over
        if is_refused:
            difference += ", and other validation data" if has_other_data else ", and has no step left"
    elif stated.task and has_other_data:  # a fold may also be an attribute, or a global variable
        difference, is_refused = "other validation data", is_guessed and start.run.status == "completed"
    elif settings and is_guessed and is_over:
        difference, is_refused = f"other settings ({listed(settings)}), and has no step left", True
    else:
        return ()
    message = f"the run in {start.run.path} was trained with {difference}"
    if is_refused and loaded.job.data.changed == "refuse":
        raise SettingsError(f"{message}: give this task its own run.dir, or set data.changed=accept to take that model")
    return (message,)
