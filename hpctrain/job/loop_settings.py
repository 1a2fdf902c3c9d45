"""The keyword arguments of `distribute` as sections of settings, checked by the same rules as those of a job."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Real
from typing import Any

from hpctrain.errors import SettingsError
from hpctrain.job.composition import check_loop
from hpctrain.job.load import load_parallel, load_section
from hpctrain.job.problem import settings_error
from hpctrain.job.settings import Comm, Job, Model, Parallel, Training

_OF_TRAINING = {"accumulate_batches": "accumulate", "clip_norm": "clip_norm", "precision": "precision"}
_OF_COMM = ("verify_every", "verify_action")
_UNBOUNDED = ("algorithm", "bucket_bytes")  # of comm; a loop may also give a bucket 0 bytes, or a float


def load_loop_settings(arguments: Mapping[str, Any], engine: str) -> tuple[Parallel, Training, Comm, int]:
    """The sections and the seed for a user's own loop. Raises SettingsError.

    `arguments`: those that no other section has belong to `parallel`. `engine`: the library of the model.
    """
    training, comm = check_arguments(arguments)
    elsewhere = {*_OF_TRAINING, *_OF_COMM, *_UNBOUNDED, "seed"}
    values = {name: value for name, value in arguments.items() if name not in elsewhere}
    if values["strategy"] == "auto":
        values["strategy"] = Parallel().strategy
    parallel = load_parallel(values)
    if problems := check_loop(Job(parallel=parallel, training=training, model=load_section(Model, {"engine": engine}))):
        raise settings_error([problem.text for problem in problems])
    return parallel, training, comm, arguments.get("seed", 0)


def check_arguments(arguments: Mapping[str, Any]) -> tuple[Training, Comm]:
    """The arguments that do not belong to `parallel`. Raises SettingsError for a value that a job could not have."""
    if not isinstance(bucket_bytes := arguments.get("bucket_bytes", 0), Real):
        raise SettingsError(f"bucket_bytes is {bucket_bytes!r}, but must be a number of bytes")
    try:
        training = load_section(
            Training, {key: arguments[name] for name, key in _OF_TRAINING.items() if name in arguments}
        )
    except SettingsError as error:
        if "training.accumulate" not in str(error):
            raise
        raise SettingsError(f"accumulate_batches: {error}") from None
    comm = load_section(Comm, {name: arguments[name] for name in _OF_COMM if name in arguments})
    unbounded = {name: arguments[name] for name in _UNBOUNDED if name in arguments}
    if bucket_bytes == comm.bucket_bytes:
        unbounded["bucket_bytes"] += 1  # the same buckets, but not the default, which GPUs replace by a larger one
    return training, comm.model_copy(update=unbounded)
