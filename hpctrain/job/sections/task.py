"""Section [task]: what is learned, if not a built-in loss on built-in data."""

from __future__ import annotations

from typing import Any, Literal

from hpctrain.job.sections.facts import NOT_KNOWN_TO_BE_SAFE, SAFE, Effect, SafeValues, Trait, setting
from hpctrain.job.sections.model import FactoryPath
from hpctrain.job.sections.section import SectionWithOptions


class Task(SectionWithOptions):
    """Your own model, data and loss, in place of the sections model and data; or one of the included tasks."""

    kind: Literal[
        "",
        "causal_lm",
        "masked_lm",
        "seq2seq",
        "text_classification",
        "token_classification",
        "image_classification",
        "field_forecast",
    ] = setting(
        "",
        description="tune model.pretrained to continue, fill in or answer texts, or to classify texts, words or "
        "images; field_forecast: learn how gridded fields evolve",
        effect=Effect.MODEL,
        privacy=SafeValues(
            (
                "",
                "causal_lm",
                "masked_lm",
                "seq2seq",
                "text_classification",
                "token_classification",
                "image_classification",
            ),
            NOT_KNOWN_TO_BE_SAFE,
        ),
    )
    factory: FactoryPath = setting(
        "",
        description="your subclass of hpctrain.Task, or a function that returns a task",
        effect=Effect.MODEL,
        privacy=SAFE,
        traits=Trait.CHANGEABLE | Trait.OTHER_OUTPUTS,
    )
    options: dict[str, Any] = setting(
        {},
        description="keyword arguments for task.factory",
        effect=Effect.MODEL,
        privacy=SAFE,
        max_entries=10_000,
        traits=Trait.CHANGEABLE | Trait.OTHER_OUTPUTS,
    )

    @property
    def forecasts_fields(self) -> bool:
        """Whether it is the task of docs/fields.md."""
        return self.kind == "field_forecast"

    @property
    def is_tuning(self) -> bool:
        """Whether it tunes `model.pretrained`."""
        return bool(self.kind) and not self.forecasts_fields
