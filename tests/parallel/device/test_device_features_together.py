"""The features for large models work together on a Llama: in every pair and all at once, with shards and with tensor.

Each job has the weights of one process, resumes exactly, and keeps to the documented waits and bytes per weight.
"""

from __future__ import annotations

import gc
import json
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import combinations

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.tiny_pretrained import VOCABULARY, save_model, texts, write_jsonl

import hpctrain
from hpctrain.pretrained import torch_lever_pass
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of
from hpctrain.train.trainer import Trainer

pytestmark = [pytest.mark.slow, pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2)]

LAYERS, WIDTH, HIDDEN = 4, 192, 256
BLOCK_WEIGHTS = 3 * WIDTH * (WIDTH + HIDDEN)
TABLE_WEIGHTS = 2 * WIDTH * len(VOCABULARY)
SAVED, STEADY, LAST = 3, 3, 5  # the steps before the checkpoint, before the counted step, and in all
# With this epsilon, Adam's updates are proportional to the gradients, so the weights show their errors.
COMMON = f"""task.kind=causal_lm run.curves=false run.progress=none run.log_every=1 data.test_fraction=0
    training.batch_size=2 training.max_steps={LAST} checkpoint.every_steps={SAVED} comm.bucket_bytes=200000
    optimizer.name=adam optimizer.eps=1 optimizer.lr=0.1 schedule.name=constant training.clip_norm=100"""
MESHES = {"shards": "parallel.shard=parameters", "tensor": "parallel.tensor=2"}
PACKED = "data.packing=true data.max_tokens=8"  # samples of one length need half as many graphs
LORA = f'model.lora.r=2 model.lora.targets=["v_proj","down_proj"] {PACKED}'  # a column layer and a row layer
FEATURES = {
    "bf16": "training.precision=bf16_mixed",
    "recompute": "training.checkpoint_activations=true",
    "lora": LORA,
    "dropout": f"{LORA} model.lora.dropout=0.3",  # a Llama has no other layers of dropout
    "compile": "training.compile=true",
}
BY_SAMPLE = "training.dropout_masks=by_sample"
ALONE = {}  # the outcomes of one process, by the features that change them


@dataclass
class Outcome:
    """`change`: of all weights after the checkpoint, on rank 0. `waits`, `peak_bytes`: of a steady step on a GPU."""

    metrics: dict = field(default_factory=dict)
    change: torch.Tensor | None = None
    waits: list[str] | None = None
    peak_bytes: int = 0
    levers: str = ""


@pytest.fixture
def train(world, folder, device, counted, monkeypatch):
    from torch._dynamo.utils import counters

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)  # on a GPU, transformers may ask for kernels
    monkeypatch.setattr(torch_lever_pass, "_CHUNK_LOGITS", 0)
    monkeypatch.setattr(torch_lever_pass, "_FEWEST_CHUNK_TOKENS", 7)
    if world.group.rank == 0:
        for name, layers in (("model", LAYERS), ("deep", 2 * LAYERS)):
            save_model(folder / name, "llama", num_hidden_layers=layers, hidden_size=WIDTH, intermediate_size=HIDDEN)
        write_jsonl(folder / "a.jsonl", [{"text": text} for text in texts(20)])
    world.comm.idle_barrier()
    torch.compiler.reset()
    counters.clear()

    def run(name, features, settings="", model="model"):
        ranks, outcome = fit.joined_world(), Outcome()
        words = " ".join([COMMON, *map(FEATURES.get, features), settings]).split()
        words += [f"run.dir={folder / name}", f"model.pretrained={folder / model}", f"data.path={folder}/a.jsonl"]
        words += [f"data.cache_dir={folder}/cache", f"comm.device_path={'gloo' if device.type == 'cpu' else 'auto'}"]
        loaded = ranks.ranks.collect(lambda: load_continued(None, [*dict.fromkeys(words)], ranks.group.size))[0]
        with monkeypatch.context() as patch, ExitStack() as counting:
            if device.type == "cuda":
                patch.setattr(Trainer, "_run_step", counted_step(outcome, counting, counted))
            trainer = run_job(run_of(loaded.job, ranks), loaded)
        trainer.synchronizer.close()
        outcome.levers = trainer.engine.levers
        if ranks.group.rank == 0:
            lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
            outcome.metrics = {(line["step"], key): line[key] for line in lines for key in ("loss", "gradient_norm")}
            outcome.change = weights(folder / name) - weights(saved(folder / name.removesuffix("-resumed")))
        return outcome

    return run


def counted_step(outcome, counting, counted):
    gc.collect()
    before, run_step = torch.cuda.memory_allocated(), Trainer._run_step

    def step(trainer, batch):
        if trainer.step == STEADY:
            torch.cuda.reset_peak_memory_stats()
            if counts := counting.enter_context(counted()):
                outcome.waits = counts.waits
        elif trainer.step == STEADY + 1:
            counting.close()
            outcome.peak_bytes = torch.cuda.max_memory_allocated() - before
        return run_step(trainer, batch)

    return step


def saved(run_dir):
    return next(run_dir.glob(f"checkpoints/*0{SAVED}"))


def weights(path):
    return torch.cat([weight.detach().cpu().flatten() for weight in hpctrain.load_model(path).module.parameters()])


def check_close(outcome, expected, features):
    # bfloat16 has 8 bits. The roundings of all layers add up in each gradient, and mostly cancel in their norm.
    of_metrics, of_weights = (2**-6, 2**-5) if "bf16" in features else (1e-5, 1e-4)
    assert outcome.metrics == pytest.approx(expected.metrics, rel=of_metrics)
    assert (outcome.change - expected.change).norm() < of_weights * expected.change.norm()


def bytes_per_weight(features):
    if "lora" in features or "dropout" in features:
        return 2 if "bf16" in features else 4
    return 16


def check_budgets(outcome, features):
    # In each forward pass, transformers looks on the host whether sequences are packed.
    if outcome.waits is not None:
        assert len([wait for wait in outcome.waits if "masking_utils.py" not in wait]) == 1, "\n".join(outcome.waits)
    # Beside the parts there are the weights and gradients of three blocks, or activations, and perhaps whole tables.
    of_parts = bytes_per_weight(features) * (LAYERS * BLOCK_WEIGHTS / 2 + TABLE_WEIGHTS)
    assert outcome.peak_bytes < of_parts + 3 * BLOCK_WEIGHTS * (2 + 4 if "bf16" in features else 4 + 4)


def check_compiled(outcome):
    from torch._dynamo.utils import counters

    assert outcome.levers.startswith("labelled, chunked;")
    assert not counters["graph_break"]
    # The first block of LoRA needs no gradient of its input. The first length is fixed, and later ones vary.
    of_blocks, of_loss_on_gpu = 4, 6  # also without gradients, and for a chunk of one token
    assert 1 <= counters["stats"]["unique_graphs"] <= of_blocks + of_loss_on_gpu * torch.cuda.is_available()


@pytest.mark.on_gpu
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("features", [tuple(FEATURES), *combinations(FEATURES, 2)], ids="+".join)
def test_features_on_gpus(train, on_ranks, folder, mesh, features):  # noqa: F811
    with torch.compiler.set_stance(force_backend="aot_eager"):
        outcome = train("mesh", features, MESHES[mesh])
        if "compile" in features:
            check_compiled(outcome)
        resumed = train("mesh-resumed", features, f"{MESHES[mesh]} run.resume={saved(folder / 'mesh')}")
    comparable = outcome
    if "dropout" in features and "compile" not in features:
        comparable = train("by-sample", features, f"{MESHES[mesh]} {BY_SAMPLE}")
    for _ in on_ranks(1):
        plain = tuple(name for name in features if name not in ("recompute", "compile"))
        if plain not in ALONE:
            ALONE[plain] = train("alone", plain, BY_SAMPLE)
        check_close(comparable, ALONE[plain], features)
        assert torch.equal(resumed.change, outcome.change)
    check_budgets(outcome, features)


@pytest.mark.on_gpu
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("features", [tuple(FEATURES), ("bf16", "recompute", "compile")], ids="+".join)
def test_further_blocks_take_only_the_bytes_of_their_parts(train, mesh, features):
    with torch.compiler.set_stance(force_backend="aot_eager"):
        shallow, deep = (train(name, features, f"{MESHES[mesh]} {PACKED}", name) for name in ("model", "deep"))
    # Frozen weights as small as these keys and values stay whole. Adapters and the inputs of blocks come on top.
    small_things = 0.35
    measured = (deep.peak_bytes - shallow.peak_bytes) / (LAYERS * BLOCK_WEIGHTS)
    assert measured < bytes_per_weight(features) / 2 + small_things


@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.not_emulated  # the emulator has no Triton
def test_all_features_with_generated_code(train, on_ranks, mesh):  # noqa: F811
    outcome = train("mesh", FEATURES, MESHES[mesh])
    check_compiled(outcome)
    for _ in on_ranks(1):
        check_close(outcome, train("alone", ["bf16", "dropout"]), FEATURES)
