"""The memory that `hpctrain plan` foretells for a pretrained job is that of its run on emulated GPUs."""

from __future__ import annotations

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
