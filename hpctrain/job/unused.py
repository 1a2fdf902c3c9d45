"""Detects settings without effect, because they apply only to other kinds of models, data, optimizers and so on."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any

from hpctrain.job.describe import sections
from hpctrain.job.problem import Problem
from hpctrain.job.settings import Job
from hpctrain.job.strategies import STRATEGY_FACTS, having

_MANY = 2**62
_TABLES, _ARRAYS, _TOKENS = ("csv", "parquet"), ("npy", "hdf5"), ("text", "stdlib", "functions")
_NUMBERS = (*_TABLES, *_ARRAYS, "idx", "cifar", "images", "digits", "burgers")
_TEXT_TASKS = ("causal_lm", "masked_lm", "seq2seq", "text_classification", "token_classification")
_FIELDS = ("fields", "ocean")
_ONLY_OF_FIELDS = (
    *("data.history", "data.series", "data.dimensions", "data.select", "data.test_select", "data.anomalies"),
    *("data.future_forcings", "data.bounds", "model.wrap", "training.rollout"),
)
_COMPRESSED = ("fp16", "bf16", "int8", "sign", "top_k", "random_k", "powersgd")


def _of_model(*kinds: str) -> Mapping[str, Sequence[Any]]:
    return {"model.factory": ("",), "model.kind": kinds}


USED_WITH: Mapping[str, Mapping[str, Sequence[Any]]] = {
    "run.stage_dir": {"run.stage": ("node",)},
    "run.stage_keep": {"run.stage": ("node",)},
    "data.features": {"data.source": (*_TABLES, *_ARRAYS, *_FIELDS)},
    "data.ignore": {"data.source": (*_TABLES, *_ARRAYS)},
    "data.other_regions": {"data.source": _ARRAYS},
    "data.split_column": {"data.source": (*_TABLES, *_ARRAYS, "jsonl", "conll")},
    "data.time_format": {"data.split": ("time",)},
    "data.digits_as_dates": {"data.split": ("time",)},
    "data.target": {"data.source": (*_TABLES, *_ARRAYS, "cifar", "jsonl", "conll", *_FIELDS)},
    **{name: {"task.kind": ("field_forecast",)} for name in _ONLY_OF_FIELDS},
    "data.categories": {"data.source": _TABLES},
    "data.missing_marks": {"data.source": _TABLES},
    "data.unseen_categories": {"data.source": _TABLES},
    "data.legacy_partition": {"data.source": _TABLES},
    "data.header": {"data.source": ("csv",)},
    "data.delimiter": {"data.source": ("csv",)},
    "data.channels": {"data.source": (*_ARRAYS, *_TABLES, "idx")},
    "data.scale": {"data.source": _NUMBERS},
    "data.normalize_per": {"data.source": _NUMBERS, "data.normalize": ("standard",)},
    "data.mix": {"task.kind": ("causal_lm", "masked_lm", "seq2seq")},
    "data.shuffle_bytes": {"data.order": ("chunks",)},
    "data.chunk_order": {"data.order": ("chunks",)},
    "data.grid": {"data.source": ("burgers",)},
    "data.context": {"data.source": _TOKENS},
    "data.text": {"task.kind": _TEXT_TASKS, "data.source": (*_TABLES, "jsonl", "conll")},
    "data.text_pair": {"task.kind": ("text_classification",)},
    "data.mask_fraction": {"task.kind": ("masked_lm",)},
    "data.max_tokens": {"task.kind": _TEXT_TASKS},
    "data.decoded_copy": {"data.source": (*_ARRAYS, *_TABLES, "idx", "cifar", "images", "burgers", *_FIELDS)},
    "data.cache_dir": {"task.kind": _TEXT_TASKS},
    "data.packing": {"task.kind": ("causal_lm",)},
    "training.levers": {"task.kind": ("causal_lm",)},
    "data.chat_template": {"task.kind": ("causal_lm",), "data.source": ("jsonl", *_TABLES)},
    "data.legacy_records": {"task.kind": ("causal_lm", "text_classification", "image_classification")},
    "data.augment": {"task.kind": ("image_classification",)},
    "data.shrink_to": {"task.kind": ("image_classification",)},
    "data.image_size": {"task.kind": ("image_classification",)},
    "model.sync_batch_norm": {"task.kind": ("image_classification",)},
    "model.freeze_backbone": {"task.kind": ("text_classification", "token_classification", "image_classification")},
    "model.pretrained": {"task.kind": (*_TEXT_TASKS, "image_classification")},
    "model.pretrained_key": {"task.kind": (*_TEXT_TASKS, "image_classification")},
    "model.revision": {"task.kind": (*_TEXT_TASKS, "image_classification")},
    "model.lora": {"task.kind": (*_TEXT_TASKS, "image_classification")},
    "model.from_config": {"task.kind": (*_TEXT_TASKS, "image_classification")},
    "model.added_tokens": {"task.kind": _TEXT_TASKS},
    "model.channels": _of_model("cnn", "unet"),
    "model.kernel_size": _of_model("cnn", "unet"),
    "model.norm": _of_model("cnn", "unet"),
    "model.hidden": _of_model("mlp", "cnn", "rnn", "lstm", "tree_lstm", "autoencoder", "gan"),
    "model.dropout": _of_model("mlp", "cnn", "rnn", "lstm", "transformer", "tree_lstm", "autoencoder", "gan"),
    "model.noise": _of_model("autoencoder"),
    "model.width": {**_of_model("transformer", "lstm", "rnn", "tree_lstm"), "data.source": _TOKENS},
    "model.layers": _of_model("transformer"),
    "model.heads": _of_model("transformer"),
    "model.kv_heads": _of_model("transformer"),
    "model.tied": _of_model("transformer"),
    "model.experts": _of_model("transformer"),
    "model.capacity": {**_of_model("transformer"), "model.experts": range(2, _MANY)},
    "training.tf32": {
        "model.engine": ("torch", "cupy"),
        "run.device": ("auto", "cuda"),
        "training.dtype": ("float32",),
    },
    "training.deterministic": {"model.engine": ("torch", "cupy")},
    "training.micro_batches": {"training.reproducible": (True,)},
    "training.micro_batch_tokens": {"task.kind": _TEXT_TASKS},
    "training.label_smoothing": {"training.loss": ("auto", "cross_entropy")},
    "training.class_weights": {"training.loss": ("auto", "cross_entropy", "binary_cross_entropy")},
    "optimizer.momentum": {"optimizer.name": ("momentum", "nesterov", "muon")},
    "optimizer.beta1": {"optimizer.name": ("adam", "adamw", "muon")},
    "optimizer.beta2": {"optimizer.name": ("adam", "adamw", "muon")},
    "optimizer.alpha": {"optimizer.name": ("rmsprop",)},
    "optimizer.eps": {"optimizer.name": ("adam", "adamw", "muon", "rmsprop", "adagrad")},
    "schedule.step_size": {"schedule.name": ("step",)},
    "schedule.gamma": {"schedule.name": ("step", "plateau")},
    "schedule.final_factor": {"schedule.name": ("cosine", "warmup_stable_decay", "plateau")},
    "schedule.decay_steps": {"schedule.name": ("warmup_stable_decay",)},
    **{f"schedule.{key}": {"schedule.name": ("plateau",)} for key in ("metric", "mode", "patience")},
    "parallel.trial_seconds": {"parallel.strategy": ("auto",)},
    "parallel.allow_approximate": {"parallel.strategy": ("auto",)},
    **{
        f"parallel.{key}": {"parallel.strategy": having(key)}
        for facts in STRATEGY_FACTS.values()
        for key in facts.settings
    },
    "parallel.balance": {"parallel.strategy": having("balance"), "parallel.consistency": ("synchronous",)},
    "parallel.shard_group": {
        "parallel.strategy": having("shard"),
        "parallel.shard": ("optimizer", "gradients", "parameters"),
    },
    "parallel.chunks": {"parallel.schedule": ("interleaved_1f1b",)},
    "parallel.max_staleness": {"parallel.strategy": having("max_staleness"), "parallel.consistency": ("bounded",)},
    "parallel.compression_ratio": {"parallel.compression": ("top_k", "random_k")},
    "parallel.compression_rank": {"parallel.compression": ("powersgd",)},
    "parallel.compression_precision": {"parallel.compression": ("powersgd",)},
    "parallel.error_feedback": {"parallel.compression": _COMPRESSED},
    "comm.tuning_file": {"comm.algorithm": ("auto",)},
    "comm.verify_action": {"comm.verify_every": range(1, _MANY)},
}
"""By the name of a setting, the values of other settings with which it has an effect.

Other settings always have one.
"""

REPLACES: Mapping[str, str] = {
    "training.max_steps": "training.epochs",
    "training.batch_per_rank": "training.batch_size",
    "training.evaluate_every_steps": "training.evaluate_every",
    "model.factory": "model.kind",
    "parallel.mixing_matrix": "parallel.topology",
}
"""Settings that, if they are set, make another one ineffective."""

_ONLY_NOTED = frozenset(
    f"{section}.{key}"
    for section, keys in {
        "data": ("scale", "normalize_per", "context"),
        "model": ("channels", "kernel_size", "hidden", "dropout", "width", "layers", "heads"),
        "training": ("micro_batches",),
        "optimizer": ("momentum", "beta1", "beta2", "alpha", "eps"),
        "schedule": ("step_size", "gamma", "final_factor"),
        "comm": ("tuning_file", "verify_action"),
    }.items()
    for key in keys
)
"""Settings that a release accepted where they have no effect: they get a note, and others are refused."""
_ONLY_NOTED_MODELS = ("cnn", "mlp", "transformer")  # the built-in models of that release

_INSTEAD = {
    "model.noise": "model.dropout drops hidden activations",
    "training.micro_batches": "training.accumulate cuts a batch to save memory, parallel.micro_batches for a pipeline",
}


def missing_kind(name: str, value_of: Callable[[str], Any]) -> tuple[str, Sequence[Any]] | None:
    """The first other setting that makes this one ineffective, and its values that would not; None: there is none.

    `value_of` gives the value of a setting by its name. "auto" chooses a strategy by the settings of each.
    """
    if name.startswith("parallel.") and value_of("parallel.strategy") == "auto":
        return None
    return next(
        ((other, fit) for other, fit in USED_WITH.get(name, {}).items() if not _is_in(value_of(other), fit)), None
    )


def _is_in(value: Any, values: Sequence[Any]) -> bool:
    """A range would compare a value that is not validated yet, such as 0.5, with each of its numbers."""
    return (isinstance(value, int) or not isinstance(values, range)) and value in values


def unused(job: Job) -> Iterator[Problem]:
    """Settings that are refused because they would have no effect. Default values and empty lists are ignored."""
    for name, other, reason in _without_meaning(job):
        if is_set(job, name) and not _is_only_noted(job, name):
            advice = "pass it there" if other == "model.factory" else "change that"
            yield Problem((name, other), f"{reason}: {advice}, or omit it")


def notes_on_unused(job: Job) -> tuple[str, ...]:
    """Notes on settings without effect that are not refused.

    If all settings of a section are given, a program probably wrote them, and those at their defaults get no note.
    """
    notes = tuple(
        f"{reason}: it has no effect"
        for name, _, reason in _without_meaning(job)
        if is_set(job, name) or (_value(job, name) == default_of(name) and name in _given(job))
    )
    if job.data.split_column and job.data.split not in ("group", "time"):
        notes += (f'data.split is "{job.data.split}", so data.split_column is only left out of the inputs',)
    return notes


def is_set(job: Job, name: str) -> bool:
    """Whether "section.key" has another value than its default."""
    return _value(job, name) not in (default_of(name), [])


def _is_only_noted(job: Job, name: str) -> bool:
    is_of_newer_model = name.startswith("model.") and not job.model.factory and job.model.kind not in _ONLY_NOTED_MODELS
    return name in _ONLY_NOTED and not is_of_newer_model


def _without_meaning(job: Job) -> Iterator[tuple[str, str, str]]:
    """Names of settings that have no effect, whatever their value, each with the responsible setting and the reason."""
    for name in USED_WITH:
        found = missing_kind(name, partial(_value, job))
        if found:
            other, fit = found
            kinds = f"{fit[0]} or more" if isinstance(fit, range) else " or ".join(map(_words, fit))
            reason = f"{name} only works with {other}={kinds}, but {other} is {value_in_words(job, other)}"
            if other == "model.factory":
                reason = f"{name} only works with built-in models, not with model.factory, which gets model.options"
            yield name, other, "; ".join(filter(None, (reason, _INSTEAD.get(name))))


def value_in_words(job: Job, name: str) -> str:
    """What "section.key" is, as a command line gives it."""
    return _words(_value(job, name))


def _given(job: Job) -> set[str]:
    """The settings given in the job, without sections in which all settings are given."""
    return {
        f"{section}.{key}"
        for section, kind in sections().items()
        if len(given := getattr(job, section).model_fields_set) < len(kind.model_fields)
        for key in given
    }


def _value(job: Job, name: str) -> Any:
    section, _, key = name.partition(".")
    return getattr(getattr(job, section), key)


@cache
def default_of(name: str) -> Any:
    """The default of the setting "section.key"."""
    section, _, key = name.partition(".")
    return sections()[section].model_fields[key].get_default()


def _words(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value) or "not set"
