"""Records what gives trained weights their meaning, and compares that when they are loaded."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from zlib import crc32

from hpctrain.base.whole_file import read_json_object
from hpctrain.errors import SettingsError
from hpctrain.job.sections.model import Model


def meaning_of(model: Model, folder: Path) -> dict[str, Any]:
    """Return entries for checkpoints. Those of older ones lack them, and are not compared."""
    config = json.dumps(read_json_object(folder / "config.json"), sort_keys=True)
    return {
        "added_tokens": [*model.added_tokens],
        "lora_alpha": model.lora.get("alpha", model.lora.get("r", 8)) if model.lora else None,
        "config_checksum": crc32(config.encode()),
    }


def changes_since(saved: Mapping[str, Any], present: Mapping[str, Any]) -> list[str]:
    """Return a note for each entry of `meaning_of` that differs. Raises SettingsError if tokens would be lost."""
    before = {**present, **saved}
    tokens = before["added_tokens"]
    if present["added_tokens"][: len(tokens)] != tokens:
        raise SettingsError(
            f"the loaded weights were trained with model.added_tokens={json.dumps(tokens):.400}: list these first, or "
            "export that run with --format pretrained and give the folder as model.pretrained"
        )
    notes = []
    if before["lora_alpha"] and present["lora_alpha"] not in (None, before["lora_alpha"]):
        notes.append(
            f"the loaded adapter was trained with model.lora.alpha={before['lora_alpha']}, so its effect changes with "
            f"{present['lora_alpha']}"
        )
    if before["config_checksum"] != present["config_checksum"]:
        notes.append("config.json of model.pretrained differs from the one with which the loaded weights were trained")
    return notes
