"""Section [privacy]: differential privacy."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from hpctrain.job.sections.facts import SAFE, Effect, Trait, setting
from hpctrain.job.sections.section import Section, Words


class Privacy(Section):
    """Differentially private training (DP-SGD) of torch models. `noise` or `epsilon` turns it on."""

    noise: float = setting(
        0.0,
        ge=0.0,
        le=1e6,
        description="standard deviation of the noise, in units of clip_norm; 0: found from epsilon",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    epsilon: float = setting(
        0.0,
        ge=0.0,
        le=1e6,
        description="the budget of the whole run; 0: no limit",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    delta: float = setting(
        1e-5,
        gt=0.0,
        lt=1.0,
        description="of the (epsilon, delta) guarantee; well below 1 / samples; 100,000 samples or more need a value",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    clip_norm: float = setting(
        1.0,
        gt=0.0,
        le=1e12,
        description="largest norm of the gradient of one sample",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    accountant: Literal["rdp", "prv"] = setting(
        "rdp", description="that of Opacus; prv is tighter, and slower to start", effect=Effect.TRAINING, privacy=SAFE
    )
    replay: bool = setting(
        True,
        description="an unchanged program repeats lost steps with their noise, at no cost; false: they count again",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    lost_steps: Annotated[
        Literal["auto"] | Annotated[int, Field(ge=0, le=10**12)], Words('"auto", or a whole number, at least 0')
    ] = setting(
        "auto",
        description="a run that has lost its ledger, as after a restore: the steps that it made after the checkpoint; "
        "auto: all steps up to its end",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.ONE_START,
    )
    public_holdout: bool = setting(
        False,
        description="the records of data.test_fraction, or a task's validation data, need no protection: they are "
        "evaluated, and may steer the training",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    test_key: str = setting(
        "",
        description="replaces the secret key, so that tests can repeat a run: it is not private",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )

    @property
    def is_on(self) -> bool:
        """Whether training is differentially private."""
        return bool(self.noise or self.epsilon)
