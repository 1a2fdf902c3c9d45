"""A model that is named on the hub gets the files that its folder would offer."""

from __future__ import annotations

import huggingface_hub
from huggingface_hub.utils import filter_repo_objects

from hpctrain.layout.rank_group import ALONE
from hpctrain.pretrained.hub import model_folder

NEEDED = [
    "config.json",
    "tokenizer.json",
    "source.spm",
    "additional_chat_templates/tool_use.jinja",
    "model.safetensors",
]


def test_named_templates_and_vocabularies_are_downloaded_before_the_weights(tmp_path, monkeypatch):
    fetched = []

    def download(name, revision, **patterns):
        for file in filter_repo_objects([*NEEDED, "onnx/config.json", "pytorch_model.bin"], **patterns):
            (tmp_path / file).parent.mkdir(exist_ok=True)
            (tmp_path / file).write_text("{}")
            fetched.append(file)
        return str(tmp_path)

    monkeypatch.setattr(huggingface_hub, "snapshot_download", download)
    monkeypatch.setattr(huggingface_hub, "try_to_load_from_cache", lambda *given, **options: None)
    assert model_folder("example/tools", ALONE, for_images=False) == tmp_path
    assert [*dict.fromkeys(fetched)] == NEEDED
