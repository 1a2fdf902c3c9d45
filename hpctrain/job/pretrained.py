"""The settings of a job with `task.kind`, which tunes a pretrained model: their defaults and checks."""

from __future__ import annotations

import os.path
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from hpctrain.base.url import is_url, without_credentials
from hpctrain.job.problem import Problem
from hpctrain.job.settings import Job
from hpctrain.job.unused import is_set

ENDINGS: Mapping[str, tuple[str, ...]] = {
    "jsonl": (".jsonl", ".ndjson", ".json"),
    "parquet": (".parquet",),
    "csv": (".csv", ".tsv"),
    "text": (".txt",),
    "conll": (".conll", ".conllu", ".iob", ".iob2", ".bio"),
}
"""Of the files of each source of texts."""

_SOURCES = {
    "causal_lm": ("jsonl", "parquet", "csv", "text", "stdlib"),
    "text_classification": ("jsonl", "parquet", "csv"),
    "masked_lm": ("jsonl", "parquet", "csv", "text"),
    "seq2seq": ("jsonl", "parquet", "csv"),
    "token_classification": ("jsonl", "parquet", "csv", "conll"),
    "image_classification": ("images",),
}
LOSSES_OF_CLASSIFIERS = {
    "text_classification": ("cross_entropy", "binary_cross_entropy", "mse"),
    "token_classification": ("cross_entropy",),
    "image_classification": ("cross_entropy",),
}
_NOT_WITH = {
    "causal_lm": ("training.class_weights",),
    "masked_lm": ("training.class_weights", "parallel.domain", "data.target"),
    "seq2seq": ("training.class_weights", "parallel.domain", "parallel.tensor", "parallel.pipeline"),
    "token_classification": ("training.class_weights", "parallel.domain"),
}
_LORA = {
    "r": "a whole number from 1 to 65,536",
    "targets": 'a list of names of layers, such as ["q_proj", "v_proj"], or "all-linear"',
    "alpha": "a number above 0",
    "dropout": "a number from 0 to below 1",
}


def defaults_of_kind(value_of: Callable[[str], Any]) -> dict[str, Any]:
    """The defaults that `task.kind` changes: the usual ones are for small new models, and would ruin a trained one.

    `value_of` gives a setting by its name, before validation.
    """
    if not (sources := _SOURCES.get(str(value_of("task.kind")))):
        return {}
    endings = {*Path(str(value_of("data.path")).lower()).suffixes}
    return {
        "data.source": next((source for source in sources if endings & {*ENDINGS.get(source, ())}), sources[0]),
        "optimizer.name": "adamw",
        "optimizer.lr": 5e-4 if value_of("model.lora") or value_of("model.from_config") else 5e-5,
        **({} if value_of("training.batch_per_rank") else {"training.batch_size": 8}),
    }


def check_pretrained(job: Job) -> Iterator[Problem]:
    """Those that need neither the model nor the data."""
    kind, data = job.task.kind, job.data
    if job.task.factory:
        yield Problem(("task.kind", "task.factory"), "task.kind and task.factory both name a task: omit one of them")
    if not job.model.pretrained:
        text = f'task.kind is "{kind}", but model.pretrained is not set: give a name on the hub, or a folder'
        yield Problem(("model.pretrained", "task.kind"), text)
    if data.source not in _SOURCES[kind]:
        text = f'data.source is "{data.source}", but task.kind "{kind}" reads {" or ".join(_SOURCES[kind])}'
        yield Problem(("data.source", "task.kind"), text)
    if job.training.loss not in (losses := ("auto", *LOSSES_OF_CLASSIFIERS.get(kind, ()))):
        text = f'training.loss is "{job.training.loss}", but task.kind "{kind}" takes {" or ".join(losses)}'
        yield Problem(("training.loss", "task.kind"), text)
    for name in _NOT_WITH.get(kind, ()):
        if is_set(job, name):
            yield Problem((name, "task.kind"), f'{name} does not work with task.kind "{kind}": omit it')
    if data.max_tokens == 1:
        yield Problem(("data.max_tokens",), "data.max_tokens is 1, but a sample needs at least 2")
    for name, path in {"data.path": data.path, "data.test_path": data.test_path}.items():
        if is_url(path):
            yield Problem((name, "task.kind"), f"{name} is a URL, but task.kind reads files and folders: download it")
    if job.checkpoint.keep_base and job.checkpoint.is_encrypted:
        text = "checkpoint.keep_base would put an unencrypted model into an encrypted run: omit it, and keep a copy"
        yield Problem(("checkpoint.keep_base", "checkpoint.encryption"), text)
    if job.run.stage != "none":
        text = "run.stage does not copy the data of task.kind: omit it"
        yield Problem(("run.stage", "task.kind"), text)
    if job.model.from_config and job.model.lora:
        text = "model.lora would freeze the random weights of model.from_config: omit one of them"
        yield Problem(("model.lora", "model.from_config"), text)
    for name in ("model.lora", "model.from_config"):
        if job.model.freeze_backbone and is_set(job, name):
            text = f"{name} needs a backbone that is trained, but model.freeze_backbone is true: omit one of them"
            yield Problem((name, "model.freeze_backbone"), text)
    if job.model.freeze_backbone and job.model.added_tokens:
        text = "model.freeze_backbone would keep model.added_tokens from being learned: omit one of them"
        yield Problem(("model.added_tokens", "model.freeze_backbone"), text)
    if "" in job.model.added_tokens:
        yield Problem(("model.added_tokens",), "model.added_tokens has an empty text: remove it")
    for key, value in job.model.lora.items():
        if key not in _LORA:
            yield Problem(("model.lora",), f'model.lora has no entry "{key}": it takes {", ".join(_LORA)}')
        elif not _is_valid(key, value):
            yield Problem(("model.lora",), f"model.lora.{key} is {value!r:.80}, but must be {_LORA[key]}")


def setting_that_needs_weights(job: Job) -> str:
    """Return the first setting whose memory cannot be counted from a config; empty if there is none."""
    are_set = {
        "parallel.pipeline": job.parallel.pipeline != 1,
        "parallel.domain": job.parallel.domain != 1 and job.task.kind != "causal_lm",
        "parallel.strategy": job.parallel.strategy != type(job.parallel)().strategy,
        "parallel.compression": job.parallel.compression != "none",
        "training.reproducible": job.training.reproducible,
        "privacy": job.privacy.is_on,
    }
    return next((setting for setting, is_set in are_set.items() if is_set), "")


def check_mix(job: Job) -> Iterator[Problem]:
    """The settings that do not fit `data.mix`, and corpora that are missing or overlap."""
    data = job.data
    if data.path or data.source == "stdlib":
        text = f"data.mix names all corpora, but the job also reads {data.path or data.source}: omit one of them"
        yield Problem(("data.mix", "data.path"), text)
    if not data.shuffle:
        yield Problem(("data.mix", "data.shuffle"), "data.shuffle=false would leave data.mix unmixed: omit it")
    paths = [path for path in data.mix if os.path.exists(path)]
    for path in sorted(data.mix.keys() - paths):
        text = f'data.mix has "{without_credentials(path)}", but there is no such file or folder (in {Path.cwd()})'
        yield Problem(("data.mix",), text)
    for outer, inner in pairwise(sorted(Path(path).resolve() for path in paths)):
        if inner.is_relative_to(outer):  # a record could be held out of one, and learned in the other
            yield Problem(("data.mix",), f"data.mix has {inner} twice, also as part of {outer}: name it once")


def _is_valid(key: str, value: Any) -> bool:
    if key == "targets":
        return value == "all-linear" or (isinstance(value, list) and {*map(type, value)} == {str})
    if key == "r":
        return type(value) is int and 1 <= value <= 2**16
    return type(value) in (int, float) and (0 < value < 1e100 if key == "alpha" else 0 <= value < 1)
