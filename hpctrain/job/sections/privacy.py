"""Section [privacy]: differential privacy."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from hpctrain.job.sections.section import Section


class Privacy(Section):
    """Differentially private training (DP-SGD) of torch models. `noise` or `epsilon` turns it on."""

    noise: float = Field(
        0.0, ge=0.0, le=1e6, description="standard deviation of the noise, in units of clip_norm; 0: found from epsilon"
    )
    epsilon: float = Field(0.0, ge=0.0, le=1e6, description="the budget of the whole run; 0: no limit")
    delta: float = Field(1e-5, gt=0.0, lt=1.0, description="of the (epsilon, delta) guarantee; well below 1 / samples")
    clip_norm: float = Field(1.0, gt=0.0, le=1e12, description="largest norm of the gradient of one sample")
    accountant: Literal["rdp", "prv"] = Field("rdp", description="that of Opacus; prv is tighter, and slower to start")
    replay: bool = Field(
        True,
        description="an unchanged program repeats lost steps with their noise, at no cost; false: they count again",
    )
    public_holdout: bool = Field(
        False, description="evaluate on the records that data.test_fraction holds out, which are then not protected"
    )
    test_key: str = Field("", description="replaces the secret key, so that tests can repeat a run: it is not private")

    @property
    def is_on(self) -> bool:
        """Whether training is differentially private."""
        return bool(self.noise or self.epsilon)
