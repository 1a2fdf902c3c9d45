"""Section [checkpoint]: the checkpoints of a run."""

from __future__ import annotations

from math import inf
from os.path import abspath, expanduser
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, PlainSerializer, model_validator

from hpctrain.base.url import is_url, without_credentials
from hpctrain.job.limits import ANY
from hpctrain.job.sections.facts import SAFE, Effect, Trait, setting
from hpctrain.job.sections.section import Section, Words


def _absolute(place: str) -> str:
    """A run that is continued from another directory keeps its backup and its key."""
    place = place.removeprefix("file://")
    return place if not place or is_url(place) else abspath(expanduser(place))


class Checkpoint(Section):
    """The checkpoints of a run, to continue it. One is always written at the end."""

    every_steps: int = setting(
        0,
        ge=0,
        description="steps between checkpoints; 0: not by steps",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=ANY,
    )
    every_minutes: float = setting(
        0.0,
        ge=0.0,
        description="minutes between checkpoints; 0: not by time",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=inf,
    )
    automatic: bool = setting(
        True,
        description="unless every_steps or every_minutes is given: every 1 to 30 minutes, by the cost of a save",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    background: Annotated[Literal["auto"] | bool, Words('"auto", true or false')] = setting(
        "auto",
        description="write periodic checkpoints while training goes on; auto: only the automatic ones",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    snapshot_seconds: Annotated[
        Literal["auto"] | Annotated[float, Field(ge=0.0)], Words('"auto", or a number, at least 0')
    ] = setting(
        "auto",
        description="under a supervisor, between snapshots in node memory; auto: by their cost; 0: none",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=inf,
    )
    own_save_seconds: Annotated[
        Literal["auto"] | Annotated[float, Field(ge=0.0)], Words('"auto", or a number, at least 0')
    ] = setting(
        "auto",
        description="at a stop, the longest wait for a plain loop's next save; auto: only with {newest:PATTERN}",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=inf,
    )
    keep: int = setting(
        3, ge=1, description="number of newest checkpoints to keep", effect=Effect.NOTHING, privacy=SAFE, limit=ANY
    )
    keep_best: str = setting(
        "",
        description='also keep the checkpoint with the best value of this metric, e.g. "loss"',
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    best_mode: Literal["auto", "min", "max"] = setting(
        "auto",
        description="keep_best: whether less or more is better; auto: by the name of the metric",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    keep_base: bool = setting(
        False,
        description="model.lora: keep a copy of model.pretrained, which checkpoints need",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    canary: bool = setting(
        True,
        description="record what a job's model computes, and check a rebuilt model against it",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.RECORDED | Trait.CHANGEABLE,
    )
    backup: Annotated[str, AfterValidator(_absolute), PlainSerializer(without_credentials)] = setting(
        "",
        description="a folder or an fsspec URL for verified copies, to which run.resume=auto falls back",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    backup_keep: int = setting(
        3,
        ge=1,
        description="backup: number of newest copies to keep, besides the best",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=ANY,
    )
    encryption: Annotated[Literal["auto"] | bool, Words('"auto", true or false')] = setting(
        "auto",
        description="encrypt checkpoints, snapshots and backups; auto: if key_file or key_command is set",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    key_file: Annotated[str, AfterValidator(_absolute)] = setting(
        "",
        description="your key for checkpoints and encrypted data, from `hpctrain key new FILE`",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    key_command: str = setting(
        "",
        description="a shell command that prints the key; give it at every start",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.ONE_START,
    )

    @model_validator(mode="before")
    @classmethod
    def _zero_means_none(cls, table: Any) -> Any:
        """job.json lists all settings, so only `automatic` can tell a 0 that was given from the default."""
        if not isinstance(table, dict):
            return table
        given = [table[key] for key in ("every_steps", "every_minutes") if key in table]
        return {"automatic": False, **table} if given and not any(given) else table

    @property
    def is_encrypted(self) -> bool:
        """With true, the key may also come from the environment."""
        return bool(self.key_file or self.key_command) if self.encryption == "auto" else self.encryption

    @property
    def has_automatic_interval(self) -> bool:
        """Whether the cost of a save decides when the next is due."""
        return self.automatic and not (self.every_steps or self.every_minutes)
