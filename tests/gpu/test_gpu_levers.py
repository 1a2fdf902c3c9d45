"""Tuning with each of `training.levers` has the losses and gradients of the plain job with padded batches."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from unittest.mock import patch

import pytest
from gpu_jobs import Results, train
from gpu_ranks import GpuRanks
from support.tiny_pretrained import save_model, texts, write_jsonl

import hpctrain

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.usefixtures("tuning_packages")]

COMMON = (
    "task.kind=causal_lm training.batch_size=12 training.max_steps=3 training.clip_norm=100 optimizer.name=sgd "
    "optimizer.lr=0.1 data.max_tokens=32 data.test_fraction=0.22"
)
ALL = "unpadded,labelled,chunked,balanced"
TOLERANCES = {"full": 1e-4, "bf16_mixed": 2**-5}


def write_inputs(group: hpctrain.Group, folder: Path) -> None:
    if group.rank == 0:
        save_model(folder / "model", "llama", hidden_size=128, intermediate_size=64)  # fused kernels take such heads
        pairs = zip(texts(96)[::2], texts(96)[1::2], strict=True)
        write_jsonl(folder / "a.jsonl", [{"prompt": prompt, "completion": f" {answer}"} for prompt, answer in pairs])


def tune(group: hpctrain.Group, run_dir: Path, settings: str) -> tuple[Results, str]:
    """Return the results, and the levers as the header of the run names them."""
    from hpctrain.pretrained import torch_lever_pass
    from hpctrain.pretrained.torch_causal_lm import CausalLM

    headers = []
    prepare_model = CausalLM.prepare_model

    def keep_header(*arguments: object) -> str:
        headers.append(prepare_model(*arguments))
        return headers[-1]

    small_chunks = patch.multiple(torch_lever_pass, _CHUNK_LOGITS=0, _FEWEST_CHUNK_TOKENS=16)
    with patch.object(CausalLM, "prepare_model", keep_header), small_chunks:
        return train(group, run_dir, settings), headers[-1]


@pytest.fixture(scope="module")
def tuned(gpus: GpuRanks, tuning_packages: None, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Results]:
    """`tuned(levers, settings)` trains each job once. A lever that the job has turned off fails the test."""
    folder = tmp_path_factory.mktemp("tuning")
    gpus.call(write_inputs, folder)
    files = f"model.pretrained={folder}/model data.path={folder}/a.jsonl data.cache_dir={folder}/cache"

    @cache
    def tuned(levers: str, settings: str) -> Results:
        names = ",".join(f'"{name}"' for name in levers.split(",") if name)
        words = f"{COMMON} {files} {settings} training.levers=[{names}]"
        results, header = gpus.call(tune, tmp_path_factory.mktemp("run"), words)
        assert header == (levers.replace(",", ", ") or "none")
        return results

    return tuned


@pytest.mark.parametrize("levers", ["unpadded", "labelled", "labelled,chunked", "unpadded,balanced", ALL])
@pytest.mark.parametrize("precision", TOLERANCES)
def test_levers_change_no_result(
    tuned: Callable[..., Results], request: pytest.FixtureRequest, precision: str, levers: str
) -> None:
    if precision == "bf16_mixed":
        request.getfixturevalue("bfloat16")
    settings = f"training.precision={precision}"
    assert tuned(levers, settings) == pytest.approx(tuned("", settings), rel=TOLERANCES[precision])


@pytest.mark.usefixtures("bfloat16")
def test_nor_with_lora_shards_and_recomputed_activations(tuned: Callable[..., Results]) -> None:
    settings = "training.precision=bf16_mixed model.lora.r=4"
    saving = "parallel.shard=parameters training.checkpoint_activations=true"
    assert tuned(ALL, f"{settings} {saving}") == pytest.approx(tuned("", settings), rel=TOLERANCES["bf16_mixed"])


@pytest.mark.no_stand_in
@pytest.mark.usefixtures("bfloat16")
def test_nor_with_a_compiled_loss(tuned: Callable[..., Results]) -> None:
    settings = "training.precision=bf16_mixed"
    found = tuned(ALL, f"{settings} training.compile=true")
    assert found == pytest.approx(tuned("", settings), rel=TOLERANCES["bf16_mixed"])
