"""Each ready job, stopped and resumed on a GPU, has the losses and gradient norms of an undisturbed run on the CPU."""

from __future__ import annotations

from functools import cache

import pytest
from gpu_jobs import JOBS, SHORT, largest_error, train, train_in_two_parts
from support.tiny_pretrained import WORDS, save_model, write_jsonl

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

FEW_TESTS = "data.test_fraction=0.003"
# What a job needs besides, to run on one rank in seconds and without a download.
SETTINGS = {
    **{f"digits_{name}": "" for name in ("autoencoder", "cnn", "denoising", "gan", "mlp", "rnn")},
    **{f"stdlib_{name}": FEW_TESTS for name in ("gpt", "lstm", "moe")},
    "burgers_unet": "parallel.domain=1 data.grid=[32,32]",
    "functions_tree": "data.test_fraction=0.02",
    "ocean_forecast": "",
    "tune_gpt2": "model.pretrained={inputs}/gpt2 data.source=jsonl data.path={inputs}/texts.jsonl data.max_tokens=32 "
    "data.cache_dir={inputs}/cache data.test_fraction=0.1",
}
REFUSED = {"digits_gan": ["bfloat16", "float16"], "ocean_forecast": ["cupy"], "tune_gpt2": ["cupy"]}
# The settings of the GPU's run, and the largest relative error that it may have.
VARIANTS = {
    "float32": ("training.tf32=false", 1e-3),
    "default": ("", 1e-2),
    "bfloat16": ("training.precision=bf16_mixed", 1e-1),
    "float16": ("training.precision=fp16_mixed", 1e-1),
    "compiled": ("training.tf32=false training.compile=true", 1e-3),
    "cupy": ("model.engine=cupy", 1e-3),
}
ONLY_REAL = "compiled", "cupy"


def write_inputs(group, folder):
    save_model(folder / "gpt2", "gpt2")
    write_jsonl(folder / "texts.jsonl", [{"text": " ".join(WORDS[start : start + 25])} for start in range(200)])


@pytest.fixture(scope="module")
def alone(ranks_of):
    return ranks_of(1, "nccl")


@pytest.fixture(scope="module")
def settings_of(alone, tmp_path_factory):
    @cache
    def settings_of(job):
        inputs = tmp_path_factory.mktemp("inputs")
        if job == "tune_gpt2":
            pytest.importorskip("transformers", reason="transformers is in the extra `pretrained`")
            alone.call(write_inputs, inputs)
        if job == "ocean_forecast":
            pytest.importorskip("zarr", reason="zarr is in the extra `fields`")
        return f"{SHORT} {SETTINGS[job].format(inputs=inputs)}"

    return settings_of


def test_no_ready_job_is_left_out():
    of_meshes, template = {"digits_ring", "pipeline_gpt"}, "field_forecast"  # see test_gpu_meshes.py
    assert {file.stem for file in JOBS.glob("*.toml")} == {*SETTINGS, *of_meshes, template}


@pytest.mark.parametrize(
    ("job", "variant"),
    [
        pytest.param(job, variant, marks=[pytest.mark.no_stand_in] * (variant in ONLY_REAL or job != "digits_cnn"))
        for number, job in enumerate(SETTINGS)
        # Rotated, so that pieces of this file have equal shares of the jobs that compile.
        for variant in ([*VARIANTS] * 4)[number : number + len(VARIANTS)]
        if variant not in REFUSED.get(job, ())
    ],
)
def test_a_job(alone, settings_of, request, record_property, tmp_path, job, variant):
    of_gpu, tolerance = VARIANTS[variant]
    if variant in ("bfloat16", "cupy"):
        request.getfixturevalue("bfloat16" if variant == "bfloat16" else "cupy_library")
    settings, file = settings_of(job), f"{job}.toml"
    of_cpu = "model.engine=numpy" if variant == "cupy" else "run.device=cpu"
    found = alone.call(train_in_two_parts, tmp_path / "gpu", f"{settings} {of_gpu}", file)
    error = largest_error(found, alone.call(train, tmp_path / "cpu", f"{settings} {of_cpu}", file))
    record_property("error", f"{error:.1e}")
    assert error < tolerance
