"""Section [task]: what is learned, if not a built-in loss on built-in data."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import Field

from hpctrain.job.sections.model import FactoryPath
from hpctrain.job.sections.section import SectionWithOptions


class Task(SectionWithOptions):
    """Your own model, data and loss, in place of the sections model and data; or what a pretrained model learns."""

    kind: Literal[
        "", "causal_lm", "masked_lm", "seq2seq", "text_classification", "token_classification", "image_classification"
    ] = Field(
        "",
        description="tune model.pretrained to continue, fill in or answer texts, or to classify texts, words or images",
    )
    factory: FactoryPath = Field("", description="your subclass of hpctrain.Task, or a function that returns a task")
    options: dict[str, Any] = Field({}, description="keyword arguments for task.factory")
