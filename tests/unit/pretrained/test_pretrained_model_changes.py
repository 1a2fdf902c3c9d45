"""Loaded weights do not change their meaning without a word."""

import pytest

from hpctrain.errors import SettingsError
from hpctrain.job.sections.model import Model
from hpctrain.pretrained.model_changes import changes_since, config_text, meaning_of


def meaning(model, folder):
    return meaning_of(model, folder, config_text(folder), None)


def test_added_tokens_keep_their_rows(tmp_path):
    saved = meaning(Model(added_tokens=["<a>"]), tmp_path)
    assert changes_since(saved, meaning(Model(added_tokens=["<a>", "<b>"]), tmp_path)) == []
    for tokens in ([], ["<b>", "<a>"]):
        with pytest.raises(SettingsError, match="list these first"):
            changes_since(saved, meaning(Model(added_tokens=tokens), tmp_path))


def test_another_alpha_or_config_is_noted(tmp_path):
    saved = meaning(Model(lora={"r": 4}), tmp_path)
    (tmp_path / "config.json").write_text('{"rope_theta": 5}')
    present = meaning(Model(lora={"r": 4, "alpha": 32}), tmp_path)
    alpha, config = changes_since(saved, present)
    assert "alpha=4" in alpha
    assert "config.json" in config
    assert changes_since({}, present) == []


def test_another_end_of_answers_is_noted(tmp_path):
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": 1}')
    saved = meaning(Model(), tmp_path)
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": [1, 296]}')
    assert "from 1 to [1, 296]" in changes_since(saved, meaning(Model(), tmp_path))[0]
