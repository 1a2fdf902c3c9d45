"""The memory that `hpctrain plan` foretells for a pretrained job is that of its run on emulated GPUs."""

from __future__ import annotations

import json

import pytest
from support.gpu_peaks import peaks_of_job
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.tiny_pretrained import WORDS, save_model, write_jsonl

from hpctrain.job.load import load_job
from hpctrain.pretrained.memory.torch_peak import PeakForecast

pytestmark = [pytest.mark.emulated, pytest.mark.slow]

MIXED = "training.precision=bf16_mixed"


@pytest.mark.parametrize(
    ("model", "words"),
    [
        ("llama", f"{MIXED} parallel.shard=parameters training.checkpoint_activations=true"),
        ("llama", f"{MIXED} training.micro_batch_tokens=64 training.ema=0.9"),
        ("llama", f"{MIXED} model.lora.r=2 model.lora.dropout=0.1"),
        ("gpt2", "parallel.shard=gradients"),
        ("bert", "task.kind=masked_lm"),
    ],
)
def test_the_plan_is_within_15_percent_of_the_peak(world, folder, model, words):
    def write():
        save_model(folder / "model", model, **({"num_hidden_layers": 7} if model == "llama" else {}))
        write_jsonl(folder / "texts.jsonl", [{"text": " ".join(WORDS[:30])}] * 50)

    world.ranks.once(write)
    files = f"model.pretrained={folder}/model data.path={folder}/texts.jsonl"
    settings = f"task.kind=causal_lm {files} training.batch_per_rank=4 {words}".split()
    _, peak = peaks_of_job(world, folder, settings)
    job = load_job(None, settings)
    parts = world.ranks.once(lambda: PeakForecast(job).peak(job, world.group.size, world.group.size))
    assert sum(parts.values()) == pytest.approx(peak, rel=0.15)


@pytest.mark.mpi(min_size=2)
def test_split_inputs_of_blocks_save_what_the_plan_says(world, folder):
    size = world.group.size

    def write():
        heads = {"num_attention_heads": size, "num_key_value_heads": size, "intermediate_size": 32 * size}
        save_model(folder / "model", "llama", num_hidden_layers=12, hidden_size=64 * size, **heads)
        write_jsonl(folder / "texts.jsonl", [{"text": " ".join(WORDS[:30])}] * 150)

    def measure(is_split):
        words = f"task.kind=causal_lm model.pretrained={folder}/model data.path={folder}/texts.jsonl {MIXED}"
        words += f" data.max_tokens=32 training.batch_per_rank=64 training.max_steps=2 parallel.tensor={size}"
        words += f" training.checkpoint_activations=true parallel.split_block_inputs={is_split}"
        peak, _ = peaks_of_job(world, folder / is_split, words.split())
        job = load_job(None, words.split())
        plan = world.ranks.once(lambda: sum(PeakForecast(job).peak(job, size, size).values()))
        summary = world.ranks.once(lambda: json.loads((folder / is_split / "run/summary.json").read_text()))
        return peak, plan, summary["weights_sha256"]

    world.ranks.once(write)
    (peak, plan, weights), (split_peak, split_plan, split_weights) = measure("false"), measure("true")
    assert split_weights == weights
    assert split_peak < 0.95 * peak
    assert plan - split_plan == pytest.approx(peak - split_peak, rel=0.15)
