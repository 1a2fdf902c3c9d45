"""`hpctrain plan --gpu-memory` answers for a pretrained job from a folder that has only a config."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from hpctrain.plan import main

LLAMA = json.loads((Path(__file__).parents[2] / "benchmarks/gpu_memory/llama_8b/config.json").read_text())


@pytest.fixture
def plan(tmp_path, capsys):
    """Returns the exit code and the output for a config."""

    def run(config, words, kind="causal_lm"):
        if config is not None:
            (tmp_path / "config.json").write_text(config if isinstance(config, str) else json.dumps(config))
        job = [f"task.kind={kind}", f"model.pretrained={tmp_path}", f"data.path={tmp_path}"]
        return main([*job, *shlex.split(words, comments=True)]), "".join(capsys.readouterr())

    return run


def gigabytes(text, row):
    number, unit = re.search(rf"^  {row} +([\d.]+) ([kMGT])B", text, re.M).groups()
    return float(number) * 1000 ** ("kMGT".index(unit) - 2)


def test_a_model_of_8_billion_weights_needs_only_its_config(plan):
    words = "parallel.shard=parameters training.precision=bf16_mixed --ranks 8 --gpu-memory 40GB"
    code, text = plan(LLAMA, words)
    assert code == 0
    assert "8,030,261,248 weights" in text
    assert "It fits a GPU with 40 GB" in text
    assert gigabytes(text, "optimizer") == 8.03
    # A layer keeps four arrays as wide as its MLP, and about ten as wide as the model.
    assert gigabytes(text, "activations") > 32 * 1024 * 2 * (4 * 14336 + 10 * 4096) / 1e9


@pytest.mark.slow
def test_ranks_of_tensor_are_advised_to_split_the_inputs_of_blocks(plan):
    words = "parallel.tensor=8 training.checkpoint_activations=true training.precision=bf16_mixed"
    words += " data.max_tokens=8192 training.batch_per_rank=1 model.lora.r=2 --ranks 8 --gpu-memory 5"
    _, whole = plan(LLAMA, words)
    assert "  parallel.split_block_inputs=true  #" in whole
    _, split = plan(LLAMA, f"parallel.split_block_inputs=true {words}")
    saved = gigabytes(whole, "activations") - gigabytes(split, "activations")
    assert saved == pytest.approx(7 / 8 * 32 * 8192 * 4096 * 2 / 1e9, rel=0.1)


@pytest.mark.slow
def test_each_proposed_line_fits_when_it_is_pasted(plan):
    words = "data.max_tokens=8192 --ranks 4 --gpu-memory 40"
    _, text = plan(LLAMA, words)
    assert "does not fit" in text
    all_weights, lora, more_gpus = text.partition("lines:\n")[2].splitlines()
    assert "parallel.shard=parameters" in all_weights
    assert "model.lora" in lora
    assert "--ranks 8" in more_gpus
    for line in (all_weights, lora, more_gpus):
        _, text = plan(LLAMA, f"{words} {line}")
        assert "It fits" in text
        assert f"# {gigabytes(text, 'total'):g} GB" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model_type", "kind"),
    [
        *((name, "causal_lm") for name in ("gpt2", "mistral", "mixtral", "gemma2", "qwen3_moe", "phi3", "opt")),
        *(("bert", kind) for kind in ("masked_lm", "token_classification")),
        ("llama", "text_classification"),
        ("t5", "seq2seq"),
        *((name, "image_classification") for name in ("vit", "resnet")),
    ],
)
def test_other_architectures_need_less_in_16_bits(plan, model_type, kind):
    activations = []
    for precision in ("full", "bf16_mixed"):
        code, text = plan({"model_type": model_type}, f"training.precision={precision} --gpu-memory 4000", kind)
        assert code == 0, text
        activations.append(gigabytes(text, "activations"))
    assert 0.4 < activations[1] / activations[0] < 1


@pytest.mark.parametrize(
    ("config", "words", "message"),
    [
        (None, "", "has no config.json"),
        ("{", "", "cannot be loaded"),
        (LLAMA, "data.max_tokens=9000", "takes at most 8,192"),
        (LLAMA, "--gpu-memory 40MB", "40MB is not an integer"),
        (LLAMA, "parallel.pipeline=2 --ranks 2", "with parallel.pipeline, the plan needs the model's weights"),
        pytest.param(LLAMA, "parallel.tensor=3 --ranks 3", "tensor", marks=pytest.mark.slow),
    ],
)
def test_refusals(plan, config, words, message):
    code, text = plan(config, f"--gpu-memory 40 {words}")
    assert code == 2
    assert message in text


def test_not_all_of_the_size_on_the_label_is_promised(plan, monkeypatch):
    monkeypatch.setattr("hpctrain.pretrained.memory.torch_peak.PeakForecast.peak", lambda *_: {"weights": 47.8e9})
    monkeypatch.setattr("hpctrain.pretrained.memory.torch_advice.MemoryAdvice._remedies", lambda _: ())
    _, text = plan({**LLAMA, "num_hidden_layers": 1}, "--gpu-memory 48")
    assert "does not fit a GPU with 48 GB, of which tensors may take 46.6 GB" in text
