"""Every benchmark runs to its end with its smallest options, and writes its page. No figure is looked at."""

from __future__ import annotations

import gzip
import sys
from collections.abc import Callable
from math import isfinite
from pathlib import Path

import pytest

from benchmarks.harness.samples import read_samples
from benchmarks.reproduce.runs import logged

TINY = {
    "all_reduce": "--ranks 2 --sizes 4 --programs openmpi,hpctrain",
    "batch_ids": "--ranks 2",
    "batch_norm": "--samples 2",
    "canary": "--ranks 1 --set model.kind=mlp model.engine=numpy training.max_steps=2",
    "choice": "--links memory --ranks 2 --jobs deep-mlp --engine numpy",
    "drop_ins": "--ranks 2 --batches 8 --steps 1 --contenders ddp_gloo,ddp_hpctrain",
    "fields": "--times 20 --steps 2",
    "finetune": "--model {tmp_path}/gpt2 --batch 1 --median 8 --steps 1 --others trainer",
    "fixed_cost": "--ranks 2 --arrays 4 --steps 2",
    "goodput": "--minutes 1 --kills 1 --contenders hpctrain",
    "gpu_memory": "--cases lora",
    "host_overhead": "--meshes replicas --layers 2",
    "hosts_all_reduce": "--links 1gbit --ranks-per-host 1 --sizes 4KiB --programs openmpi,hpctrain",
    "hosts_step_time": "--hosts 2 --links 1gbit --ranks-per-host 1 --models cnn --contenders ddp,hpctrain",
    "hours": "--ranks 1 --seconds 1",
    "input": "--samples 128 --seconds 1",
    "kernels": "--models cnn --steps 1",
    "latency": "--round-trip 2 --sizes 4KiB",
    "main_step": "--ranks 2 --steps 3",
    "manifest": "--ranks 4",
    "memory": "--ranks 1 --contenders hpctrain",
    "nn_layers": "--layers LayerNorm,cross_entropy --sizes small,large",
    "numpy_steps": "--widths 64 --epochs 1",
    "order": "--data digits",
    "pipeline": "--links memory --ranks 2 --models mlp --contenders torch_1f1b,hpctrain_1f1b",
    "predict": "--formats parquet --rows 1000",
    "privacy": "--ranks 1",
    "releases": "--commits HEAD --cases replicas,digits_mlp --layers 2 --steps 2",
    "run_overhead": "--ranks 1",
    "saving": "--ranks 2 --layers 2",
    "sending_less": "powersgd --job jobs/digits_mlp.toml --set model.engine=numpy training.max_steps=2",
    "sharded_memory": "--ranks 2",
    "sharded_parameters": "--ranks 2 --models cnn",
    "startup": "--ranks 1",
    "step_time": "--ranks 2 --models cnn --contenders ddp,hpctrain",
    "strategies": "--cases cnn-node --contenders DDP,all_reduce",
    "tensor": "--ranks 2 --models mlp --contenders dtensor,hpctrain",
    "trainers": "--jobs digits-2 --contenders hpctrain,ddp_tuned --peer ddp={venv}",
    "unchanged": "",
    "waiting": "--ranks 2 --seconds 1 --programs openmpi,hpctrain",
    "whole_jobs": "--scale 0.02 --cases csv-light,jpeg-light",
}
# The fixtures that skip a benchmark on a machine without what it needs.
NEEDS = {
    "gpu_memory": "emulated_gpus",
    "host_overhead": "emulated_gpus",
    "hosts_all_reduce": "hosts",
    "hosts_step_time": "hosts",
    "latency": "hosts_with_latency",
    "releases": "emulated_gpus",
    "sending_less": "hosts",
}
ELSEWHERE = {
    "campaign": "runs the others; unit tests give it fake ones",
    "compositions": "has other options; see below",
    "gpu_collectives": "commands/test_on_emulated_gpus.py",
    "cupy_counts": "tests/gpu/test_gpu_cupy_engine.py",
    "gpu_jobs": "commands/test_on_emulated_gpus.py",
    "gpu_step_time": "commands/test_on_emulated_gpus.py",
    "gpu_tuning": "commands/test_on_emulated_gpus.py",
    "peers": "measures nothing: it installs other MPIs and trainers",
    "reproduce": "accepts only the published data; see below for its scripts, and unit tests for the command",
}


def test_every_benchmark_has_tiny_options(repository: Path) -> None:
    names = {path.parent.name for path in repository.glob("benchmarks/*/__main__.py")}
    assert names == TINY.keys() | ELSEWHERE.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.older_torch] * (NEEDS.get(name) == "emulated_gpus")) for name in TINY],
)
@pytest.mark.every_case
def test_it_runs_at_a_tiny_size(launch: Callable, request: pytest.FixtureRequest, tmp_path: Path, name: str) -> None:
    if name in NEEDS:
        request.getfixturevalue(NEEDS[name])
    if name == "finetune":
        from support.tiny_pretrained import save_model

        save_model(tmp_path / "gpt2", "gpt2")
    options = [
        *TINY[name].format(tmp_path=tmp_path, venv=sys.prefix).split(),
        "--repeats",
        "1",
        "--results",
        str(tmp_path / "results"),
    ]

    done = launch("python", "-m", f"benchmarks.{name}", *options, timeout=900)

    assert done.returncode == 0
    pages = list((tmp_path / "results" / name).glob("*.md"))
    assert pages
    assert all("| --- |" in page.read_text() for page in pages)


@pytest.mark.slow
def test_all_resumes_end_with_the_same_weights(launch: Callable, tmp_path: Path) -> None:
    options = "--load", "--layers", "2", "--repeats", "1", "--results", str(tmp_path)
    done = launch("python", "-m", "benchmarks.saving", *options, timeout=900)
    assert done.returncode == 0
    contenders = [sample.contender for sample in read_samples(tmp_path / "saving" / "result-load.jsonl")]
    assert contenders == ["replicas", "node_shared", "dcp_manual", "dcp_tuned", "sha256"]


@pytest.mark.slow
def test_compositions_tries_the_meshes_of_two_ranks(launch: Callable, tmp_path: Path) -> None:
    page = tmp_path / "meshes.md"
    done = launch("python", "-m", "benchmarks.compositions", "--ranks", "2", "--out", str(page), timeout=900)
    assert done.returncode == 0
    assert "| --- |" in page.read_text()


def made_up_images(folder: Path) -> list[str]:
    for split, number in ("train", 4200), ("t10k", 20):  # DP-SGD has batches of 2,048
        (folder / f"{split}-images-idx3-ubyte.gz").write_bytes(
            gzip.compress(bytes(16) + bytes(range(196)) * 4 * number)
        )
        (folder / f"{split}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(bytes(8) + bytes([3, 7]) * (number // 2)))
    return [str(folder)]


def made_up_text(folder: Path) -> list[str]:
    (folder / "text.txt").write_text("To be, or not to be.\n\n" * 200)
    return [str(folder / "text.txt")]


def tiny_gpt2_and_text(folder: Path) -> list[str]:
    from support.tiny_pretrained import save_model
    from transformers import GPT2LMHeadModel

    config = GPT2LMHeadModel.from_pretrained(save_model(folder / "gpt2", "gpt2")).config
    config.n_positions = 64
    GPT2LMHeadModel(config).save_pretrained(folder / "gpt2")
    return [str(folder / "gpt2"), *made_up_text(folder)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "write_data", "figure"),
    [
        ("fashion_mnist", made_up_images, "test_loss"),
        ("dp_sgd", made_up_images, "test_accuracy"),
        ("nanogpt", made_up_text, "validation_loss"),
        ("llm_c", tiny_gpt2_and_text, "loss"),
    ],
)
def test_the_scripts_of_reproduce_make_two_steps(
    launch: Callable, tmp_path: Path, part: str, write_data: Callable, figure: str
) -> None:
    command = ["python", "-m", f"benchmarks.reproduce.{part}_rank", str(tmp_path / "run"), *write_data(tmp_path)]
    done = launch(*command, ranks=2, env={"HPCTRAIN_SETTINGS": "training.max_steps=2"}, timeout=300)
    assert done.returncode == 0
    assert isfinite(logged(tmp_path / "run", figure)[-1])
