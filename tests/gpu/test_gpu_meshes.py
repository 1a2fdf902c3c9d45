"""On each path, a mesh of ranks with GPUs, stopped and resumed, learns what the same ranks do on CPUs."""

from __future__ import annotations

import pytest
from gpu_jobs import SHORT, device_of, largest_error, train, train_in_two_parts
from gpu_ranks import ROOT
from support.tiny_pretrained import save_model, texts, write_jsonl

# Here the path varies fastest, so each piece of this file needs the ranks of only one path.
pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.parametrize("path", ["nccl", "staged"])]

TEXT = f"data.source=text data.path={ROOT}/LICENSE data.context=16 data.test_fraction=0.05 model.width=32"
GPT, MOE = ("stdlib_gpt.toml", TEXT), ("stdlib_moe.toml", TEXT)
CNN, UNET = ("digits_cnn.toml", ""), ("burgers_unet.toml", "data.grid=[32,32]")
OWN_LAYER = None, "model.factory=own_layer:network"  # of examples/
ROUNDING = 1e-9  # in float64

# The number of ranks, the job with its sizes, and the mesh.
MESHES = {
    "replicas": (2, *CNN, ""),
    "ring": (4, "digits_ring.toml", "", ""),
    "sharded optimizer": (2, *GPT, "parallel.shard=optimizer"),
    "sharded gradients": (2, *GPT, "parallel.shard=gradients"),
    "sharded parameters": (4, *GPT, "parallel.shard=parameters"),
    "four stages": (4, "pipeline_gpt.toml", TEXT, ""),
    "stages and replicas": (4, *GPT, "parallel.pipeline=2 parallel.schedule=interleaved_1f1b"),
    "tensor": (2, *GPT, "parallel.tensor=2"),
    "tensor and sequence": (2, *GPT, "parallel.tensor=2 parallel.sequence_parallel=true"),
    "domain": (2, *UNET, ""),
    "experts": (2, *MOE, "parallel.experts=2"),
}
OF_CUPY = {**MESHES, "own layer in stages": (2, *OWN_LAYER, "parallel.pipeline=2")}


@pytest.fixture
def error_of(ranks_of, path, record_property, tmp_path):
    def error_of(size, job, settings, of_gpu="", of_cpu="run.device=cpu"):
        ranks, settings = ranks_of(size, path), f"{SHORT} {settings}"
        found = ranks.call(train_in_two_parts, tmp_path / "gpu", f"{settings} {of_gpu}", job)
        assert f"path: {path}" in device_of(tmp_path / "gpu")
        error = largest_error(found, ranks.call(train, tmp_path / "cpu", f"{settings} {of_cpu}", job))
        record_property("error", f"{error:.1e}")
        return error

    return error_of


@pytest.mark.parametrize("name", MESHES)
def test_torch(error_of, name):
    size, job, sizes, mesh = MESHES[name]
    assert error_of(size, job, f"{sizes} {mesh} training.dtype=float64") < ROUNDING


@pytest.mark.no_stand_in
@pytest.mark.usefixtures("cupy_library")
@pytest.mark.parametrize("name", OF_CUPY)
def test_cupy(error_of, name):
    size, job, sizes, mesh = OF_CUPY[name]
    engines = "model.engine=cupy", "model.engine=numpy"
    assert error_of(size, job, f"{sizes} {mesh} training.dtype=float64", *engines) < ROUNDING


def write_llama(group, folder):
    if group.rank == 0:
        save_model(folder / "model", "llama", hidden_size=128, intermediate_size=64)  # fused kernels take such heads
        write_jsonl(folder / "texts.jsonl", [{"text": text} for text in texts(100)])


@pytest.mark.usefixtures("tuning_packages", "bfloat16")
@pytest.mark.parametrize("mesh", ["shard=parameters", "pipeline=2", "tensor=2"])
@pytest.mark.parametrize(("precision", "tolerance"), [("full", 1e-4), ("bf16_mixed", 5e-2)])
def test_a_tuned_llama(ranks_of, path, error_of, tmp_path, mesh, precision, tolerance):
    ranks_of(2, path).call(write_llama, tmp_path)
    settings = (
        f"model.pretrained={tmp_path}/model data.source=jsonl data.path={tmp_path}/texts.jsonl data.max_tokens=32"
    )
    settings += f" data.cache_dir={tmp_path}/cache data.test_fraction=0.1 parallel.{mesh}"
    assert error_of(2, "tune_gpt2.toml", settings, f"training.precision={precision}") < tolerance
