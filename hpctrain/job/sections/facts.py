"""The facts that a setting declares on its field: what it changes, when it applies, its limit, and its privacy.

Code that treats a class of settings alike asks for these facts (`job/describe.py`), and keeps no list of names. Rules
about pairs of values are in `job/composition.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, Flag, auto
from typing import Any, Final, Literal

from pydantic import Field
from pydantic.fields import FieldInfo


class Effect(Enum):
    """What another value of a setting changes.

    Attributes:
        NOTHING: only where the run is, and how it reads, saves, reports and communicates. A sweep goes on with
            another value, and `compare` does not show the difference.
        DATA: which samples validate, or what is predicted of them. `compare` warns about a difference.
        INPUTS: how the same samples are ordered or prepared.
        MODEL: what the model computes. `evaluate` and `predict` take it from the run.
        LOSS: what the loss measures; only in the section `training`. `compare` warns about a difference, and a resume
            does not compare the loss with earlier values. `evaluate` takes it from the run.
        METRICS: which metrics an evaluation has, or what they measure. `evaluate` takes it from the run.
        TRAINING: which weights a run ends with.
        PARALLELISM: how ranks share the work. Unlike training, a prediction gives the same results.
    """

    NOTHING = auto()
    DATA = auto()
    INPUTS = auto()
    MODEL = auto()
    LOSS = auto()
    METRICS = auto()
    TRAINING = auto()
    PARALLELISM = auto()


class Trait(Flag):
    """Exceptions to what follows from the section and the effect of a setting. Most settings have none.

    Attributes:
        ANY_TASK: it also applies with a task, which otherwise brings its own data, model and loss.
        TUNING: the same for the tasks that tune `model.pretrained`; not needed if `used_with` names their kinds.
        FIELDS: the same for the task that forecasts fields.
        SCRIPTS: a script with `Run` takes it, as it takes the sections `run`, `checkpoint` and `privacy`.
        JOBS_ONLY: a script does not take it, although it is in one of these sections.
        ONE_START: it says how to start this time, so a resume does not take it from the record.
        MESH: a resume drops it together with a recorded mesh that does not fit the ranks.
        JOINING: ranks need it before they connect.
        PATH: it names an input, which is searched for after a project's folder has moved.
        SIZE: a message about a lack of memory shows it.
        SAME_SURVEY: a resume with another value reuses what the run has found out about its data.
        RECORDED: `evaluate` and `predict` take it from the run, as they take the sections `data`, `model` and `task`.
        CHANGEABLE: these commands accept another value, as they do for `comm`, and for `data` with the effect NOTHING.
        SAME_PREDICTIONS: with CHANGEABLE; an interrupted prediction may go on with another value.
        OTHER_OUTPUTS: with CHANGEABLE; giving it asks for other outputs of the model, so the canary does not refuse.
        FACT: only a migration sets it, as a fact about a stored run. No help lists it, and a new run refuses it.
    """

    NONE = 0
    ANY_TASK = auto()
    TUNING = auto()
    FIELDS = auto()
    SCRIPTS = auto()
    JOBS_ONLY = auto()
    ONE_START = auto()
    MESH = auto()
    JOINING = auto()
    PATH = auto()
    SIZE = auto()
    SAME_SURVEY = auto()
    RECORDED = auto()
    CHANGEABLE = auto()
    SAME_PREDICTIONS = auto()
    OTHER_OUTPUTS = auto()
    FACT = auto()


SAFE: Final = "safe"
"""With any value, a record changes only its own gradient, and nothing else that a private run writes.

Some safe settings only have an effect with a value of another setting that is refused.
"""
NOT_KNOWN_TO_BE_SAFE = "it is not known to be safe; omit it"


@dataclass(frozen=True)
class SafeValues:
    """The values of a setting that are safe with privacy, why others are not, and the jobs in which they do no harm."""

    values: tuple[Any, ...]
    reason: str
    unless: Callable[[Any], bool] = lambda job: False  # it gets the `Job`, whose module imports this one


@dataclass(frozen=True, eq=False)
class SettingFacts:
    """See the arguments of `setting`."""

    effect: Effect
    privacy: Literal["safe"] | SafeValues | None
    used_with: Mapping[str, Sequence[Any]]
    replaces: str
    limit: float | None
    max_entries: int | None
    traits: Trait


def setting(
    default: Any,
    *,
    description: str,
    effect: Effect,
    privacy: Literal["safe"] | SafeValues | None = None,
    used_with: Mapping[str, Sequence[Any]] | None = None,
    replaces: str = "",
    limit: float | None = None,
    max_entries: int | None = None,
    traits: Trait = Trait.NONE,
    **bounds: Any,
) -> Any:
    """The field of a setting, with its facts.

    Args:
        default: its value if a job does not give it.
        description: one line for `--help` and the reference.
        effect: what another value changes.
        privacy: `SAFE`, or the values that are. Without it, a private job may only have the default.
        used_with: by the names of other settings, the values that they must have. With others, this one is refused.
            The tables of strategies and optimizers add their own conditions.
        replaces: the name of a setting that has no effect if this one is set.
        limit: the largest value, if `le` or `lt` give none; of a list or a table, that of each entry. See `limits.py`.
        max_entries: the largest length of a list or a table.
        traits: see `Trait`.
        bounds: arguments of pydantic's `Field`, such as `ge=0`.
    """
    field = Field(default, description=description, **bounds)
    field.metadata.append(SettingFacts(effect, privacy, used_with or {}, replaces, limit, max_entries, traits))
    return field


def declared_facts(name: str, field: FieldInfo) -> SettingFacts:
    """The facts on the field of the setting `name`. Raises TypeError if `setting` has not made the field."""
    for entry in field.metadata:
        if isinstance(entry, SettingFacts):
            return entry
    raise TypeError(f"{name} does not say what it changes: declare it with setting(..., effect=...)")
