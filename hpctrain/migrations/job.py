"""job.json, and its copies in checkpoints and in the index of a backup.

no format   0.0.1 (3835b1a) and 0.0.2 (ef529ebf)
format 1    0.1.0 to 0.7.0. A record that lacks a setting is older than that setting
format 2    has no run.compat and no data.legacy_*. `data.earlier_readers` says how a run began to read its data

A migration may add entries to `origin`, which are never written: `is_of_first_release`; `differences`, the notes on
what the run now does differently, by the name of the setting that it has lost; and `guessed`, the settings whose value
the run has guessed, so that any value may be given now.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

FORMAT = 2
READ_FORMATS = (None, 1, FORMAT)
LOST_COMPAT, LOST_PARTITION = "run.compat", "data.legacy_partition"
OTHER_ROWS = (
    "the ranks now get mixed rows of the table, and no longer one range of rows each (data.legacy_partition). The "
    "batches stay the same, but results change with BatchNorm, compression or an approximate strategy"
)
MIXED_ROWS = f"{OTHER_ROWS}. For ranges of rows, set data.partition=range"

EARLIER_DATA_DEFAULTS = {"normalize_targets": "none", "augment": "crop_flip"}
"""The defaults of the section `data` in format 1, where they differ from today's."""

_TUNED_WITH_OLD_RECORDS = ("causal_lm", "text_classification", "image_classification")
_SINCE_0_2 = (
    "metrics.jsonl has no accuracy for a regression, predict --keep writes the times of netCDF as dates, and new "
    "values of task.options and model.options get the types of their arguments"
)
_SINCE_0_1 = (
    "compute() of torchmetrics covers all ranks, a resume undoes changes to tracked objects and restores all recorded "
    "settings, fit() returns the averaged weights of training.ema, and a backbone that model.factory returns in eval() "
    "mode stays in that mode"
)


def migrated(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The record in the newest format. `stored` has one of `READ_FORMATS`, and its other values are dicts."""
    content = dict(stored)
    if content.get("format") is None:
        content = _to_format_1(content)
    if content["format"] == 1:
        content = _to_format_2(content)
    return content


def is_removed(name: str) -> bool:
    """Whether "section.key" is a setting of format 1 that format 2 does not have."""
    return name == LOST_COMPAT or name.startswith("data.legacy_")


def _to_format_1(stored: Mapping[str, Any]) -> dict[str, Any]:
    content = {**deepcopy(dict(stored)), "format": 1}
    data, training, parallel = (content.get(section, {}) for section in ("data", "training", "parallel"))
    is_first_release = "source" in data and "header" not in data
    if is_first_release:
        content.setdefault("origin", {})["is_of_first_release"] = True

    # In 0.0.1, and with 16 bits also in 0.0.2, each rank compressed its own gradients, and not each node.
    is_early_mixed = training.get("precision", "full") != "full" and "channels_last" not in training
    is_plain = [parallel.get(key) for key in ("strategy", "gradient_sync", "shard")] == ["all_reduce", "auto", "none"]
    if (is_first_release or is_early_mixed) and is_plain and parallel.get("compression", "none") != "none":
        parallel["gradient_sync"] = "replicated"
    return content


def _to_format_2(stored: Mapping[str, Any]) -> dict[str, Any]:
    content = {**deepcopy(dict(stored)), "format": 2}
    for name, value in _when_lacking(stored).items():
        section, _, key = name.partition(".")
        content.setdefault(section, {}).setdefault(key, value)

    data, readers, differences = content.get("data", {}), [], {}
    for reader in ("files", "netcdf", "reading", "records"):
        if value := data.pop(f"legacy_{reader}", False):
            readers.append("listing" if value == "listing" else reader)
    task = content.get("task", {})
    has_task = task.get("kind") or task.get("factory")
    if data.get("path") or data.get("mix") or has_task:
        readers.append("unchecked")
    if readers:
        content.setdefault("data", data)["earlier_readers"] = readers

    # Where an earlier default had no effect, it would now count as a setting that does not fit the job.
    if task.get("kind") != "image_classification":
        data.pop("augment", None)
    if has_task:
        data.pop("normalize_targets", None)
    elif not content.get("model", {}).get("factory"):
        content.get("model", {}).pop("sync_batch_norm", None)

    if "source" in data and not data.get("encoding"):
        content.setdefault("origin", {})["guessed"] = ["data.encoding"]

    if data.pop("legacy_partition", False):
        differences[LOST_PARTITION] = MIXED_ROWS

    # The validation data of a task counted as public.
    privacy = content.get("privacy", {})
    if content.get("task", {}).get("factory") and (privacy.get("noise") or privacy.get("epsilon")):
        privacy["public_holdout"] = True

    # False was the default, and no choice. The run's own files stay as they are with "auto" too.
    if content["run"].get("private") is False:
        content["run"]["private"] = "auto"

    # The defaults that run.compat changed are among the recorded settings. From 0.3 on, it did no more to a run.
    compat = content["run"].pop("compat", "")
    if compat in ("0.1", "0.2"):
        changes = f"{_SINCE_0_1}; {_SINCE_0_2}" if compat == "0.1" else _SINCE_0_2
        differences[LOST_COMPAT] = (
            f"the run was begun with run.compat={compat}, which no longer exists. It keeps its recorded settings, but "
            f"{changes}"
        )
    if differences:
        content.setdefault("origin", {})["differences"] = differences
    return content


def _when_lacking(stored: Mapping[str, Any]) -> dict[str, Any]:
    """For a record of format 1 that lacks a setting, the value that gives its behaviour, if the default does not."""
    data, model, training, checkpoint, privacy = (
        stored.get(section, {}) for section in ("data", "model", "training", "checkpoint", "privacy")
    )
    source, kind, loss = data.get("source"), stored.get("task", {}).get("kind"), training.get("loss")
    is_autoencoder = model.get("kind") == "autoencoder" and not model.get("factory")
    values: dict[str, Any] = {"run.kernels": "torch"}
    if loss == "reconstruction" or (is_autoencoder and loss == "auto"):
        values["data.labelled"] = True
    if "source" in data:
        values["data.order"] = "sorted"
        values["data.normalize_targets"] = "none"
    if kind == "field_forecast":
        values |= {"data.bounds": "none", "model.wrap": False}
    if data.get("order") == "chunks":
        values["data.chunk_order"] = "lanes"
    if "epochs" in training:
        values["training.channels_last"] = False
        values["training.dropout_masks"] = "by_sample"
    if model:
        values["model.sync_batch_norm"] = False
    if kind == "causal_lm":
        values["training.levers"] = []
    if kind in _TUNED_WITH_OLD_RECORDS:
        values["data.legacy_records"] = True
    if source == "csv" and not kind:
        values["data.missing_marks"] = "everywhere"
    if source in ("csv", "images") or data.get("mix"):
        values["data.legacy_files"] = True
    if source in ("csv", "images", "fields"):
        values["data.legacy_reading"] = True
    if source in ("csv", "parquet") and not kind:
        values["data.legacy_partition"] = True
    if data.get("split") == "time":
        values["data.digits_as_dates"] = False
    if source == "hdf5":
        values["data.netcdf"] = "packing" if "header" in data else "none"
    if source in ("hdf5", "fields"):
        values["data.legacy_netcdf"] = True
    if checkpoint.get("every_steps") == checkpoint.get("every_minutes") == 0:
        values["checkpoint.automatic"] = False
    if "source" in data and (privacy.get("noise") or privacy.get("epsilon")):
        values["privacy.public_holdout"] = True
    return values
