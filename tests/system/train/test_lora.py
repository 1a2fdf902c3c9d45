"""LoRA of peft with divided layers, where peft and transformers are installed."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("transformers")
pytest.importorskip("peft")


@pytest.mark.slow
@pytest.mark.parametrize("models", ["wide", "all gpt2", "tied"])
def test_adapters_and_merged_models_are_those_of_one_process(
    launch: Callable, repository: Path, tmp_path: Path, models: str
) -> None:
    program = repository / "tests/support/programs/lora_with_peft.py"
    done = launch(
        "python", str(program), str(tmp_path), *models.split(), ranks=2, env={"HF_HUB_OFFLINE": "1"}, timeout=180
    )
    assert done.returncode == 0
    results = json.loads((tmp_path / "differences.json").read_text())
    assert results.keys() == {*models.split()}
    for model, differences in results.items():
        assert differences.pop("untrained") > 1e-3, model
        assert len(differences) == 5
        assert max(differences.values()) < 1e-9, (model, differences)
