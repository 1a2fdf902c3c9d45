"""Section [privacy]: differential privacy."""

from __future__ import annotations

from typing import Literal

from hpctrain.job.sections.facts import SAFE, Effect, setting
from hpctrain.job.sections.section import Section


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
        description="of the (epsilon, delta) guarantee; well below 1 / samples",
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
    public_holdout: bool = setting(
        False,
        description="evaluate on the records that data.test_fraction holds out, which are then not protected",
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
