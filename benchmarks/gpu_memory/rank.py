"""One rank of `gpu_memory`: `rank.py FOLDER CASE...` plans each case, and trains its scaled-down model."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import hpctrain
from benchmarks.gpu_memory.__main__ import CASES
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.job.load import load_job
from hpctrain.launch.world import joined_world
from hpctrain.parallel.plan import DEVICE_BUCKET_BYTES
from hpctrain.pretrained.memory.torch_peak import PeakForecast

SCALE = 32
TOKENS = 8192
MODEL = Path(__file__).with_name("llama_8b")
DIVISORS = {
    "pretrained.torch_lever_pass:_CHUNK_LOGITS": SCALE**2,
    "pretrained.torch_lever_pass:_FEWEST_CHUNK_TOKENS": SCALE,
    "pretrained.torch_token_loss:_ROWS_ON_GPU": SCALE,
    "pretrained.torch_weights:_SMALL": SCALE,
    "sharding.torch_sharded_buckets:SMALL_BYTES": SCALE,
    "parallel.adapters.torch_parameters:COMPARED_ON_GPU": SCALE**2,
}
"""The constants that shrink with the model."""


def main() -> None:
    """Rank 0 writes the samples into the folder."""
    world = hpctrain.init()
    root, *names = sys.argv[1:]
    for name in names:
        folder = Path(root) / name
        layers, words = CASES[name]
        settings = f"task.kind=causal_lm data.path={folder}/texts.jsonl training.batch_per_rank=1 {words}"
        if world.rank == 0:
            write_inputs(folder, layers)
        world.barrier()
        steps, whole_run = scaled_peaks(folder, settings)
        if world.rank == 0:
            real = [
                f"model.pretrained={MODEL}",
                f"model.options.num_hidden_layers={layers}",
                f"data.max_tokens={TOKENS}",
            ]
            job = load_job(None, [*settings.split(), *real])
            plan = sum(PeakForecast(job).peak(job, world.size, world.size).values())
            values = {"plan": plan, "steps": steps, "whole run": whole_run}
            samples = [Sample({"case": name}, kind, 0, value) for kind, value in values.items()]
            append_samples(Path(root) / "samples.jsonl", samples)


def write_inputs(folder: Path, layers: int) -> None:
    """Save the scaled-down model, and texts of its full length."""
    tiny = import_module("support.tiny_pretrained")  # only the ranks have the tests on their path
    config = json.loads((MODEL / "config.json").read_text())
    sizes = ("hidden_size", "intermediate_size", "vocab_size", "max_position_embeddings")
    scaled = {key: config[key] // SCALE for key in sizes}
    tiny.save_model(folder / "model", "llama", num_hidden_layers=layers, num_attention_heads=8, **scaled)
    tiny.write_jsonl(folder / "texts.jsonl", [{"text": " ".join(tiny.WORDS[: TOKENS // SCALE - 2])}] * 40)


def scaled_peaks(folder: Path, settings: str) -> list[int]:
    """The peaks of the steps and of the whole run, scaled up again. All ranks."""
    peaks = import_module("support.gpu_peaks")
    words = settings.replace("lora.r=64", f"lora.r={64 // SCALE}").split()
    words += [f"model.pretrained={folder}/model", f"comm.bucket_bytes={DEVICE_BUCKET_BYTES // SCALE**2}"]
    with ExitStack() as stack:
        for constant, divisor in DIVISORS.items():
            path, name = constant.split(":")
            module = import_module(f"hpctrain.{path}")
            stack.enter_context(patch.object(module, name, getattr(module, name) // divisor))
        return [peak * SCALE**2 for peak in peaks.peaks_of_job(joined_world(), folder, words)]


if __name__ == "__main__":
    main()
