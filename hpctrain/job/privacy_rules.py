"""With differential privacy, refuses all values that their setting does not declare safe (`sections/facts.py`).

`train/torch_private_records.py` checks the data themselves.
"""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.job.describe import setting_facts
from hpctrain.job.problem import Problem
from hpctrain.job.sections.facts import NOT_KNOWN_TO_BE_SAFE, SAFE, SafeValues
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.unused import default_of, is_set, value_in_words


def check_privacy(job: Job) -> Iterator[Problem]:
    """Also for settings of the section that would silently have no effect."""
    if job.privacy.is_on:
        for section, _ in job:
            yield from _problems(job, section)
        return
    for name in (f"privacy.{key}" for key, _ in job.privacy):
        if is_set(job, name):
            text = f"{name} alone does not make training private: set privacy.epsilon or privacy.noise, or omit it"
            yield Problem((name, "privacy.epsilon", "privacy.noise"), text)


def check_private_loop(parallel: Parallel) -> list[Problem]:
    """The same for the arguments of `distribute`."""
    return [*_problems(Job(parallel=parallel), "parallel")]


def _problems(job: Job, section: str) -> Iterator[Problem]:
    for key, value in getattr(job, section):
        name = f"{section}.{key}"
        safe = setting_facts()[name].privacy or SafeValues((default_of(name),), NOT_KNOWN_TO_BE_SAFE)
        if safe == SAFE:
            continue
        if value not in safe.values and not safe.unless(job):
            yield Problem((name,), f"{name}={value_in_words(job, name)} cannot be combined with privacy: {safe.reason}")
