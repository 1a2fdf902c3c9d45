"""Records what gives trained weights their meaning, and compares that when they are loaded."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from zlib import crc32

from hpctrain.base.notes import warning
from hpctrain.base.whole_file import read_json_object
from hpctrain.errors import SettingsError
from hpctrain.job.sections.model import Model

FILES = "files"
"""The entry with the small files of the model that a run keeps, because shared folders get edited."""

_TEXT = "The 3 quick FOXES, 1024.5 km away:\n\n  déjà vu? 東京!  "
_NUM_TOKENS = 2000  # of the vocabulary, which are tokenised again


def meaning_of(model: Model, folder: Path, config: str, chat_template: Any) -> dict[str, Any]:
    """Return entries for checkpoints. Those of older ones lack them, and are not compared."""
    return {
        "added_tokens": [*model.added_tokens],
        "lora_alpha": model.lora.get("alpha", model.lora.get("r", 8)) if model.lora else None,
        "config_checksum": crc32(config.encode()),
        "end_tokens": (read_json_object(folder / "generation_config.json") or {}).get("eos_token_id"),
        FILES: {"config.json": config, "chat template": chat_template},
    }


def config_text(folder: Path) -> str:
    """The config.json of a model, in one spelling."""
    return json.dumps(read_json_object(folder / "config.json"), sort_keys=True)


def tokenizer_checksum(tokenizer: Any) -> int:
    """A checksum of what a tokenizer does. Its serialised rules would differ between versions of the library."""
    vocabulary = sorted((number, token) for token, number in tokenizer.get_vocab().items())
    numbers = [number for number, _ in vocabulary[:: 1 + len(vocabulary) // _NUM_TOKENS]]
    text = tokenizer.decode(numbers, clean_up_tokenization_spaces=False)
    tokens = tokenizer([_TEXT, text, text.upper()], verbose=False)["input_ids"]
    special = tokenizer.bos_token_id, tokenizer.eos_token_id, tokenizer.mask_token_id
    return crc32(ascii([vocabulary, tokens, special, tokenizer.truncation_side]).encode())


def changes_since(saved: Mapping[str, Any], present: Mapping[str, Any]) -> list[str]:
    """Return a note for each entry of `meaning_of` that differs. Raises SettingsError if tokens would be lost."""
    before = {**present, **saved}
    tokens = before["added_tokens"]
    if present["added_tokens"][: len(tokens)] != tokens:
        raise SettingsError(
            f"the loaded weights were trained with model.added_tokens={json.dumps(tokens):.400}: list these first, or "
            "export that run with --format pretrained and give the folder as model.pretrained"
        )
    notes: list[str] = []
    if before["lora_alpha"] and present["lora_alpha"] not in (None, before["lora_alpha"]):
        notes.append(
            warning(
                "pretrained-changed",
                f"the loaded adapter was trained with model.lora.alpha={before['lora_alpha']}, so its effect changes "
                f"with {present['lora_alpha']}",
            )
        )
    if before["config_checksum"] != present["config_checksum"]:
        notes.append(
            warning(
                "pretrained-changed",
                "config.json of model.pretrained differs from the one with which the loaded weights were trained",
            )
        )
    if before[FILES]["chat template"] != present[FILES]["chat template"]:
        notes.append(
            warning(
                "pretrained-changed",
                "model.pretrained has another chat template than that with which the loaded weights were trained",
            )
        )
    if present["end_tokens"] not in (None, before["end_tokens"]):  # a kept base may lack the file
        notes.append(
            f"answers end at other tokens: eos_token_id in generation_config.json of model.pretrained has changed from "
            f"{before['end_tokens']} to {present['end_tokens']}"
        )
    return notes
