"""Section [optimizer]: the optimizer."""

from __future__ import annotations

from math import inf
from typing import Annotated, Any, Literal

from pydantic import Field

from hpctrain.job.optimizers import OPTIMIZER_FACTS, OptimizerFacts, optimizers_with
from hpctrain.job.sections.facts import SAFE, Effect, setting
from hpctrain.job.sections.section import SectionWithOptions, Words, built_in_or_own

_NAME_PATTERN, _NAME_WORDS = built_in_or_own((*OPTIMIZER_FACTS,), "module:Class")

Momentum = Annotated[
    Literal["auto"] | Annotated[float, Field(ge=0.0, lt=1.0)],
    Words('"auto", or a number, at least 0 and below 1'),
]
Decay = Annotated[Literal["auto"] | Annotated[float, Field(ge=0.0)], Words('"auto", or a number, at least 0')]


def _users(key: str) -> str:
    return ", ".join(optimizers_with(key))


def _usual_decays() -> str:
    usual = [f"{facts.weight_decay} for {name}" for name, facts in OPTIMIZER_FACTS.items() if facts.weight_decay]
    return ", ".join([*usual, "0 for the others"])


class Optimizer(SectionWithOptions):
    """The optimizer. Its defaults are those of torch.optim."""

    name: Annotated[str, _NAME_PATTERN, _NAME_WORDS] = setting(
        "adam",
        description="update rule; muon: for matrices, with adamw for all other weights. On NumPy and CuPy also your "
        "own subclass of hpctrain.optim.Optimizer",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    options: dict[str, Any] = setting(
        {},
        description="keyword arguments for your own class in optimizer.name, besides lr and weight_decay",
        effect=Effect.TRAINING,
        privacy=SAFE,
        max_entries=10_000,
    )
    lr: float = setting(1e-3, gt=0.0, description="learning rate", effect=Effect.TRAINING, privacy=SAFE, limit=inf)
    lr_factors: Annotated[
        dict[str, Annotated[float, Field(gt=0.0)]],
        Words('a table of patterns of names and numbers above 0, e.g. {"*.discriminator.*" = 0.5}'),
    ] = setting(
        {},
        description="factors of lr for some weights, by patterns of their names; the first matching pattern counts",
        effect=Effect.TRAINING,
        privacy=SAFE,
        limit=inf,
        max_entries=10_000,
    )
    momentum: Momentum = setting(
        "auto",
        description=f"{_users('momentum')}: fraction of the last step that is added; auto: 0.9. sgd has none",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    beta1: float = setting(
        0.9, ge=0.0, lt=1.0, description=f"{_users('beta1')}: decay of the mean", effect=Effect.TRAINING, privacy=SAFE
    )
    beta2: float = setting(
        0.999,
        ge=0.0,
        lt=1.0,
        description=f"{_users('beta2')}: decay of the mean square",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    alpha: float = setting(
        0.99,
        ge=0.0,
        lt=1.0,
        description=f"{_users('alpha')}: decay of the mean square",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    eps: float = setting(
        1e-8,
        gt=0.0,
        description=f"{_users('eps')}: added to the divisor",
        effect=Effect.TRAINING,
        privacy=SAFE,
        limit=inf,
    )
    weight_decay: Decay = setting(
        "auto",
        description=f"decay of the weights towards 0 (adamw, muon: decoupled); auto: {_usual_decays()}",
        effect=Effect.TRAINING,
        privacy=SAFE,
        limit=inf,
    )
    decay_vectors: bool = setting(
        True,
        description="false: no weight_decay for weights with fewer than two axes, such as biases and those of norms",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"model.engine": ("torch",)},
    )

    @property
    def is_own(self) -> bool:
        """Whether `name` is a user's class."""
        return ":" in self.name

    @property
    def facts(self) -> OptimizerFacts:
        """The row of `name` in the table of optimizers. A user's class takes none of the special settings."""
        return OptimizerFacts("", "") if self.is_own else OPTIMIZER_FACTS[self.name]
