"""Checks of a job that are possible before it has ranks, so errors appear at submission and not after the queue."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from importlib.util import find_spec

from hpctrain.data.open_sources import sample_shape
from hpctrain.errors import HpctrainError, ModelError
from hpctrain.job.settings import Job
from hpctrain.launch.user_key import checked_keyring
from hpctrain.models.build import check_shape
from hpctrain.models.factory import check_factory
from hpctrain.optim.build import own_optimizer
from hpctrain.parallel.plan import Plan, check_schedule, micro_batches_of
from hpctrain.run.start.choose_services import check_installed
from hpctrain.train.build_model import check_sequences
from hpctrain.train.engines.build_engine import import_library
from hpctrain.train.engines.own_loss import find_loss
from hpctrain.train.forecast.strategy_candidates import Candidates
from hpctrain.train.scores.standard import check_scikit_learn
from hpctrain.train.task import Task
from hpctrain.train.tasks.find_task import check_methods, task_factory
from hpctrain.train.tasks.kinds import task_class


def check_files(job: Job, world_size: int, num_nodes: int = 1) -> None:
    """Check that `world_size` ranks on `num_nodes` nodes can train the job on its data.

    Reads no samples. Raises a subclass of InputError: EnvironmentProblem if a package that reads such data is missing.
    """
    mesh = Plan.fit(job.parallel, world_size, [rank * num_nodes // world_size for rank in range(world_size)])
    if (stages := mesh.axes["pipeline"]) > 1 and not job.training.reproducible:
        check_schedule(job.parallel, stages, micro_batches_of(job.parallel, stages))
    if job.parallel.strategy == "auto":
        Candidates(job, world_size, world_size).on_its_mesh()
    keyring = checked_keyring(job.checkpoint)
    if job.has_task:  # only the task knows its data
        return
    with keyring.in_use():
        shape = sample_shape(job.data, for_images=job.sees_images, predicts=job.predicts)
    check_sequences(job, shape)
    if not job.model.factory:
        degrees = {axis: mesh.axes[axis] for axis in ("tensor", "domain", "experts")}
        check_shape(job.model, shape, **degrees, sequence_parallel=job.parallel.sequence_parallel)


def check_packages(job: Job, on_gpus: bool) -> None:
    """Check that this Python has the packages of the job, and the factory of its model or task, which is not called.

    A module of the user may need a GPU when it is imported. So for a job `on_gpus` a failed import is not an error.
    Raises EnvironmentProblem, ModelError and SettingsError.
    """
    check_installed(job.run.metrics_to)
    check_scikit_learn(job.training.metrics)
    if find_spec(job.model.engine) is None:
        import_library(job.model.engine)
    if included := task_class(job.task):
        included.check_job(job)
    if job.has_own_loss:
        with _importing("training.loss", job.training.loss, on_gpus):
            find_loss(job.training.loss, is_torch=job.model.engine == "torch")
    if job.optimizer.is_own:
        with _importing("optimizer.name", job.optimizer.name, on_gpus):
            own_optimizer(job.optimizer)
    setting, factory = ("task.factory", job.task.factory) if job.task.factory else ("model.factory", job.model.factory)
    if not factory:
        return
    with _importing(setting, factory, on_gpus):
        if included:
            check_factory(job.model, *included.factory_arguments)
        elif not job.has_task:
            check_factory(job.model)
        elif isinstance(task := task_factory(job.task), type) and issubclass(task, Task):
            check_methods(task, job)


@contextlib.contextmanager
def _importing(setting: str, name: str, on_gpus: bool) -> Iterator[None]:
    """Context in which the user's code that a setting names is imported."""
    try:
        with contextlib.redirect_stdout(sys.stderr):  # output of an imported module must not be on our standard output
            yield
    except HpctrainError:
        raise
    except Exception as error:
        if not on_gpus:
            raise ModelError(
                f'{setting} is "{name}", but its module cannot be imported: {type(error).__name__}: {error}'
            ) from error
