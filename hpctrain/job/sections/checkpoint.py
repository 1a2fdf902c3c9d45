"""Section [checkpoint]: the checkpoints of a run."""

from __future__ import annotations

from os.path import abspath, expanduser
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, PlainSerializer, model_validator

from hpctrain.base.url import is_url, without_credentials
from hpctrain.job.sections.section import Section, Words


def _absolute(place: str) -> str:
    """A run that is continued from another directory keeps its backup and its key."""
    place = place.removeprefix("file://")
    return place if not place or is_url(place) else abspath(expanduser(place))


class Checkpoint(Section):
    """The checkpoints of a run, to continue it. One is always written at the end."""

    every_steps: int = Field(0, ge=0, description="steps between checkpoints; 0: not by steps")
    every_minutes: float = Field(0.0, ge=0.0, description="minutes between checkpoints; 0: not by time")
    automatic: bool = Field(
        True, description="unless every_steps or every_minutes is given: every 1 to 30 minutes, by the cost of a save"
    )
    background: Annotated[Literal["auto"] | bool, Words('"auto", true or false')] = Field(
        "auto", description="write periodic checkpoints while training goes on; auto: only the automatic ones"
    )
    snapshot_seconds: Annotated[
        Literal["auto"] | Annotated[float, Field(ge=0.0)], Words('"auto", or a number, at least 0')
    ] = Field("auto", description="under a supervisor, between snapshots in node memory; auto: by their cost; 0: none")
    own_save_seconds: Annotated[
        Literal["auto"] | Annotated[float, Field(ge=0.0)], Words('"auto", or a number, at least 0')
    ] = Field(
        "auto", description="at a stop, the longest wait for a plain loop's next save; auto: only with {newest:PATTERN}"
    )
    keep: int = Field(3, ge=1, description="number of newest checkpoints to keep")
    keep_best: str = Field("", description='also keep the checkpoint with the best value of this metric, e.g. "loss"')
    best_mode: Literal["auto", "min", "max"] = Field(
        "auto", description="keep_best: whether less or more is better; auto: by the name of the metric"
    )
    keep_base: bool = Field(False, description="model.lora: keep a copy of model.pretrained, which checkpoints need")
    canary: bool = Field(True, description="record what a job's model computes, and check a rebuilt model against it")
    backup: Annotated[str, AfterValidator(_absolute), PlainSerializer(without_credentials)] = Field(
        "", description="a folder or an fsspec URL for verified copies, to which run.resume=auto falls back"
    )
    backup_keep: int = Field(3, ge=1, description="backup: number of newest copies to keep, besides the best")
    encryption: Annotated[Literal["auto"] | bool, Words('"auto", true or false')] = Field(
        "auto", description="encrypt checkpoints, snapshots and backups; auto: if key_file or key_command is set"
    )
    key_file: Annotated[str, AfterValidator(_absolute)] = Field(
        "", description="your key for checkpoints and encrypted data, from `hpctrain key new FILE`"
    )
    key_command: str = Field("", description="a shell command that prints the key; give it at every start")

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
