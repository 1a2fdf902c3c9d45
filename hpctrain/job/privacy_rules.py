"""The settings that differential privacy cannot be combined with, and why."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.job.problem import Problem
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.job.unused import is_set, value_in_words

_WHOLE = "a rank needs the whole gradient of a sample to clip it"
_EXACT = "the noise only protects the exact sum of all gradients"
_STATISTICS = "statistics of the samples would be used and stored without noise"


def check_privacy(job: Job) -> Iterator[Problem]:
    """Also for settings of the section that would silently have no effect."""
    if job.privacy.is_on:
        yield from _problems(job, {**_of_parallel(job.parallel), **_of_training(job)})
        return
    for name in (f"privacy.{key}" for key, _ in job.privacy):
        if is_set(job, name):
            text = f"{name} alone does not make training private: set privacy.epsilon or privacy.noise, or omit it"
            yield Problem((name, "privacy.epsilon", "privacy.noise"), text)


def check_private_loop(parallel: Parallel) -> list[Problem]:
    """The same for the arguments of `distribute`."""
    return [*_problems(Job(parallel=parallel), _of_parallel(parallel))]


def _problems(job: Job, rules: dict[str, tuple[bool, str]]) -> Iterator[Problem]:
    for name, (breaks, reason) in rules.items():
        if breaks:
            yield Problem((name,), f"{name}={value_in_words(job, name)} cannot be combined with privacy: {reason}")


def _of_parallel(parallel: Parallel) -> dict[str, tuple[bool, str]]:
    facts, axes = STRATEGY_FACTS.get(parallel.strategy), ("pipeline", "tensor", "domain", "experts")
    return {
        **{f"parallel.{axis}": (parallel.degrees[axis] != 1, f"{_WHOLE}; omit it") for axis in axes},
        "parallel.shard": (parallel.shard == "parameters", f"{_WHOLE}; use parallel.shard=gradients"),
        "parallel.strategy": (not (facts and facts.is_exact), f"{_EXACT}; omit it"),
        "parallel.consistency": (parallel.consistency != "synchronous", f"{_EXACT}; omit it"),
        "parallel.compression": (parallel.compression != "none", f"{_EXACT}; omit it"),
        "parallel.dedicated_servers": (parallel.dedicated_servers, "every rank adds a part of the noise; omit it"),
        "parallel.balance": (parallel.balance != "equal", "its report would reveal the sizes of batches; omit it"),
    }


def _of_training(job: Job) -> dict[str, tuple[bool, str]]:
    data, training = job.data, job.training
    has_numbers = not (job.has_task or job.reads_text or data.source == "functions")
    return {
        "model.engine": (job.model.engine != "torch", "Opacus needs model.engine=torch"),
        "model.experts": (is_set(job, "model.experts"), "the samples of a batch compete for experts; omit it"),
        "data.normalize": (
            has_numbers and data.normalize != "none",
            f"{_STATISTICS}; set data.normalize=none, and data.scale to a number that is public",
        ),
        "data.normalize_targets": (data.normalize_targets != "none", f"{_STATISTICS}; omit it"),
        "data.missing": (data.missing == "impute", f"{_STATISTICS}; use data.missing=drop"),
        "data.shuffle": (not data.shuffle, "batches must be drawn at random; omit it"),
        "training.precision": (training.precision != "full", f"{_EXACT}, not one that is rounded to 16 bits; omit it"),
        "training.compile": (training.compile, "clipping needs the inputs of each layer; omit it"),
        "training.reproducible": (training.reproducible, "samples and noise are secret; tests have privacy.test_key"),
        "training.on_nan": (training.on_nan == "skip", "skipped steps would reveal when a sample is drawn; omit it"),
    }
