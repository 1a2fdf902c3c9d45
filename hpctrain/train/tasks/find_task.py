"""Creates the task that a job file names, and checks it against the other settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hpctrain.base.signatures import signature_of
from hpctrain.base.user_functions import find_function
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job import settings as job
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.run_dir.identity import differing_arguments
from hpctrain.train.task import Task, arguments_of, overrides
from hpctrain.train.task_arguments import constructor_signature, inherited_signature
from hpctrain.train.tasks.kinds import task_class


def task_factory(settings: job.Task) -> Callable[..., Any]:
    """Import it without calling it. Raises ModelError if it does not exist, or does not take the options."""
    factory = find_function("task.factory", settings.factory)
    _options_for(factory, settings)
    return factory


def _options_for(factory: Callable[..., Any], settings: job.Task) -> dict[str, Any]:
    signature = constructor_signature(factory) if isinstance(factory, type) else signature_of(factory)
    options = settings.options_for(inherited_signature(factory) if isinstance(factory, type) else signature)
    try:
        signature.bind(**options)
    except TypeError as error:
        raise ModelError(
            f'task.factory "{settings.factory}" takes {signature}, but task.options are {settings.options}: {error}'
        ) from None
    return options


def create_task(
    whole: job.Job, group: Group | None = None, saved: Mapping[str, Any] | None = None, *, is_resumed: bool = False
) -> Task:
    """All ranks of `group`. Raises subclasses of InputError; an error inside the factory itself is not changed.

    `saved`: for `task.kind`, the result of `saved_of_kind` for the weights that will be loaded.
    """
    settings = whole.task
    if included := task_class(settings):
        return included.of_job(whole, group or Group(Solo()), saved or {}, is_resumed=is_resumed)
    factory = find_function("task.factory", settings.factory)
    task = factory(**_options_for(factory, settings))
    if not isinstance(task, Task):
        raise ModelError(
            f'task.factory "{settings.factory}" returned a {type(task).__name__}: derive your class from hpctrain.Task'
        )
    return task


def saved_of_kind(
    whole: job.Job, checkpoint: Checkpoint, ranks: RankGroup = ALONE, *, is_given: bool = False
) -> Mapping[str, Any] | None:
    """See `IncludedTask.read_resumed`; None for the task of a user."""
    included = task_class(whole.task)
    return included.read_resumed(checkpoint, whole.model.pretrained, ranks, is_given=is_given) if included else None


def check_arguments(task: Task, whole: job.Job, state: CheckpointState, settings: Sequence[str]) -> list[str]:
    """A script may have passed `fit` a task with other arguments than the defaults, such as another fold.

    `state`: of a checkpoint. `settings`: of the command line. Returns notes, and raises ModelError.
    """
    if any(setting.startswith("task.factory") for setting in settings):
        return []
    notes = []
    identity = state.get("run", {}).get("identity", {})
    trained = identity.get("statement", {}).get("arguments", {})
    for name in differing_arguments(arguments_of(task), trained):
        if name in whole.task.options:
            notes.append(f'task.options.{name} differs from the "{name}" with which the task was trained')
        else:
            example = "VALUE" if " " in trained[name] else trained[name].lower()  # only numbers are recorded
            raise ModelError(
                f'the task {type(task).__name__} was trained with another "{name}" than its default: add '
                f"task.options.{name}={example}, or task.factory=MODULE:FUNCTION for a function that creates it"
            )
    return notes


def check_methods(task: Task | type[Task], settings: job.Job) -> None:
    """Raise SettingsError for settings that the methods of the task would make ineffective, or cannot honour."""
    name = (task if isinstance(task, type) else type(task)).__name__
    for method, section in (("optimizer", settings.optimizer), ("schedule", settings.schedule)):
        default = job.Optimizer() if method == "optimizer" else job.Schedule()
        key = next((key for key, value in section if value != getattr(default, key)), "")
        if key and overrides(task, method):
            raise SettingsError(
                f"{method}.{key} has no effect, because the task {name} defines {method}(): omit it, or pass the value "
                "in task.options"
            )
    for axis in ("pipeline", "domain") if overrides(task, "step") else ():
        if getattr(settings.parallel, axis) != 1:
            raise SettingsError(
                f"parallel.{axis} needs the model and the loss apart, but the task {name} defines step(): define "
                f"inputs() and loss() instead, or use parallel.{axis}=1"
            )
