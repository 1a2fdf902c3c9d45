"""The example that tunes a pretrained model, where transformers is installed; `make test` does not install it."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

transformers = pytest.importorskip("transformers")


@pytest.fixture
def pretrained(tmp_path: Path) -> Path:
    """A small random model with its tokenizer, and a text."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers

    words = " ".join(f"{number} ranks train a model" for number in range(150))
    (tmp_path / "text.txt").write_text(words)
    tokenizer = Tokenizer(models.WordLevel(unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.train_from_iterator([words], trainers.WordLevelTrainer(special_tokens=["?"]))
    folder = tmp_path / "model"
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token="?").save_pretrained(folder)
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=tokenizer.get_vocab_size(),
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=4,
        num_attention_heads=4,
        num_key_value_heads=2,
        tie_word_embeddings=True,
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def test_it_learns_the_same_on_every_mesh(launch: Callable, repository: Path, tmp_path: Path, pretrained: Path) -> None:
    """And saves the same model, which can be tuned further."""
    options = ["--length", "16", "--batch", "12", "--learning-rate", "0.01"]
    losses = []
    for ranks, mesh in ((None, []), (4, ["--pipeline", "2", "--tensor", "2"]), (2, ["--domain", "2"])):
        folder = tmp_path / f"tuned{ranks}"
        losses.append([])
        for model in (pretrained, folder):
            done = launch(
                *("python", "examples/finetune.py", str(tmp_path / "text.txt"), *options, *mesh),
                *("--model", str(model), "--save", str(folder)),
                ranks=ranks,
                env={"PYTHONPATH": str(repository), "HF_HUB_OFFLINE": "1"},
                timeout=180,
            )
            assert done.returncode == 0
            losses[-1] += [float(its) for its in re.findall(r"loss ([\d.]+)", done.stdout)]
    assert losses[0] == sorted(losses[0], reverse=True)  # the second run goes on where the first has ended
    assert losses[1:] == [pytest.approx(losses[0], rel=1e-3)] * 2
