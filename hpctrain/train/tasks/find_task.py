"""Creates the task that a job file names."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from hpctrain.errors import ModelError
from hpctrain.job import settings as job
from hpctrain.models.factory import find_function
from hpctrain.train.task import Task


def task_factory(settings: job.Task) -> Callable[..., Any]:
    """Import it without calling it. Raises ModelError if it does not exist, or does not take the options."""
    factory = find_function("task.factory", settings.factory)
    try:
        (signature := inspect.signature(factory)).bind(**settings.options)
    except TypeError as error:
        raise ModelError(
            f'task.factory "{settings.factory}" takes {signature}, but task.options are {settings.options}: {error}'
        ) from None
    return factory


def create_task(settings: job.Task) -> Task:
    """Raises ModelError; an error inside the factory itself is not changed."""
    task = task_factory(settings)(**settings.options)
    if not isinstance(task, Task):
        raise ModelError(
            f'task.factory "{settings.factory}" returned a {type(task).__name__}: derive your class from hpctrain.Task'
        )
    return task
