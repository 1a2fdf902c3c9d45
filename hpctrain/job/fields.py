"""The settings of a job with task.kind="field_forecast": their defaults and their checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hpctrain.base.patterns import matches_a_file
from hpctrain.base.url import is_url
from hpctrain.job.problem import Problem
from hpctrain.job.sections.conditions import FIELDS
from hpctrain.job.settings import Job


def defaults_of_fields(value_of: Callable[[str], Any]) -> dict[str, Any]:
    """The defaults that this kind changes. `value_of` gives a setting by its name, before validation."""
    if value_of("task.kind") != "field_forecast":
        return {}
    defaults = {"data.source": "fields", "data.split": "time", "optimizer.name": "adam", "optimizer.lr": 0.002}
    defaults["data.bounds"] = "auto"
    if not value_of("model.factory"):
        defaults |= {"model.kind": "unet", "model.wrap": True}
    if not value_of("training.batch_per_rank"):
        defaults["training.batch_size"] = 16
    return defaults


def check_without_fields(job: Job) -> Iterator[Problem]:
    """For other jobs: the values that only this kind takes."""
    if job.data.source in FIELDS:
        text = f'data.source "{job.data.source}" holds series of fields: set task.kind to "field_forecast"'
        yield Problem(("data.source", "task.kind"), text)
    if isinstance(job.data.target, list) and (job.data.source != "csv" or job.has_task):
        text = 'data.target is a list, which only CSV tables and task.kind "field_forecast" take: name one, as text'
        yield Problem(("data.target",), text)


def check_fields(job: Job) -> Iterator[Problem]:
    """Those that need neither the model nor the data."""
    data, model = job.data, job.model
    if job.task.factory:
        yield Problem(("task.kind", "task.factory"), "task.kind and task.factory both name a task: omit one of them")
    if data.source not in FIELDS:
        text = f'data.source is "{data.source}", but task.kind "field_forecast" recognises netCDF and Zarr: omit it'
        yield Problem(("data.source", "task.kind"), text)
    elif data.source == "fields" and not data.path:
        text = "data.path is not set: name a netCDF file, a Zarr store, a folder or a pattern of files"
        yield Problem(("data.path", "task.kind"), text)
    elif data.source == "ocean" and data.path:
        text = f'data.path is "{data.path}", but data.source "ocean" reads no files: set data.source to "fields"'
        yield Problem(("data.path", "data.source"), text)
    for name, path in {"data.path": data.path, "data.test_path": data.test_path}.items():
        if is_url(path):
            yield Problem((name,), f"{name} is a URL, but fields are read from files and folders: download it")
        elif path and not matches_a_file(path):
            yield Problem((name,), f'{name} is "{path}", but no file or folder matches that (in {Path.cwd()})')
    if data.test_path and data.test_select:
        text = "data.test_path and data.test_select both name the validation data: omit one of them"
        yield Problem(("data.test_select", "data.test_path"), text)
    if others := [name for name in data.bounds if name not in data.targets] if isinstance(data.bounds, dict) else []:
        text = f'data.bounds has "{others[0]}", but only targets are forecast: name some of {", ".join(data.targets)}'
        yield Problem(("data.bounds", "data.target"), text)
    if data.split != "time":
        text = f'data.split is "{data.split}", but windows overlap, so the latest times are held out: omit it'
        yield Problem(("data.split", "task.kind"), text)
    if not model.factory and (model.kind != "unet" or not model.channels):
        text = 'task.kind "field_forecast" needs model.kind "unet" with some model.channels, or a model.factory'
        yield Problem(("model.kind", "model.channels", "task.kind"), text)
    if model.options and not model.factory:
        text = "model.options are passed to model.factory, which is not set: set it, or omit the options"
        yield Problem(("model.options", "model.factory"), text)
    if job.training.metrics:
        text = "training.metrics is not for fields: omit it; hpctrain evaluate gives the error by variable and lead"
        yield Problem(("training.metrics", "task.kind"), text)
    if job.run.stage != "none":
        text = "run.stage does not copy fields: omit it; data.decoded_copy=disk keeps them on the disk of each node"
        yield Problem(("run.stage", "task.kind"), text)
