"""The table of the values of `task.kind`. Its classes are imported by name, as the task of a user is."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, cast

from hpctrain.base.user_functions import find_function
from hpctrain.job import settings as job
from hpctrain.train.task_kind import IncludedTask


@dataclass(frozen=True)
class KindClasses:
    """The paths of a subclass of `IncludedTask`, and of one of `KindCommands`."""

    task: str
    commands: str


_RECORDS = "pretrained.torch_commands:RecordCommands"
_GENERATION = "pretrained.torch_commands:GenerationCommands"
KINDS = {
    "causal_lm": KindClasses("pretrained.torch_causal_lm:CausalLM", _GENERATION),
    "masked_lm": KindClasses("pretrained.torch_masked_lm:MaskedLM", _RECORDS),
    "seq2seq": KindClasses("pretrained.torch_seq2seq:Seq2Seq", _GENERATION),
    "text_classification": KindClasses("pretrained.torch_text_classification:TextClassification", _RECORDS),
    "token_classification": KindClasses("pretrained.torch_token_classification:TokenClassification", _RECORDS),
    "image_classification": KindClasses("pretrained.torch_image_classification:ImageClassification", _RECORDS),
    "field_forecast": KindClasses("fields.torch_task:FieldForecast", "fields.torch_commands:FieldCommands"),
}


def task_class(settings: job.Task) -> type[IncludedTask] | None:
    """Import the class of `task.kind`; None without that setting."""
    return cast(type[IncludedTask], _imported(KINDS[settings.kind].task)) if settings.kind else None


def commands_class(settings: job.Task) -> Any:
    """Import the `KindCommands` of `task.kind`; None without that setting."""
    return _imported(KINDS[settings.kind].commands) if settings.kind else None


def _imported(path: str) -> object:
    return find_function("task.kind", f"hpctrain.{path}")
