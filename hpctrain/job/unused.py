"""Detects settings without effect, because they apply only to other kinds of models, data, optimizers and so on."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any

from hpctrain.job.describe import sections, setting_facts
from hpctrain.job.optimizers import optimizers_with
from hpctrain.job.problem import Problem
from hpctrain.job.sections.facts import SettingFacts
from hpctrain.job.settings import Job
from hpctrain.job.strategies import having


def _conditions(name: str, facts: SettingFacts) -> Mapping[str, Sequence[Any]]:
    """The `used_with` of a setting, after the strategies or optimizers whose tables list it."""
    section, _, key = name.partition(".")
    if section == "parallel" and having(key):
        return {"parallel.strategy": having(key), **facts.used_with}
    if section == "optimizer" and optimizers_with(key):
        return {"optimizer.name": optimizers_with(key), **facts.used_with}
    return facts.used_with


USED_WITH: Mapping[str, Mapping[str, Sequence[Any]]] = {
    name: conditions for name, facts in setting_facts().items() if (conditions := _conditions(name, facts))
}
"""By the name of a setting, the values of other settings with which it has an effect.

Other settings always have one.
"""

REPLACES: Mapping[str, str] = {name: facts.replaces for name, facts in setting_facts().items() if facts.replaces}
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
"""Settings that a release accepted where they have no effect: they get a note. New settings are refused."""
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
