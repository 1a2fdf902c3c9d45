"""Attention over texts of many lengths needs no plans of cuDNN, and one call for the records of a row."""

from __future__ import annotations

import json
from contextlib import nullcontext

import pytest
import torch
from support import tuning_kinds
from support.record_attention import check_row_against_padding, gradients_of, one_calls, tiny_model
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.tiny_pretrained import save_model, texts, write_jsonl
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention

import hpctrain
from hpctrain.errors import SettingsError
from hpctrain.pretrained import torch_row_attention
from hpctrain.pretrained.torch_lever_trials import failing_levers
from hpctrain.pretrained.torch_token_layout import lay_out
from hpctrain.run.start.load import load_continued
from hpctrain.run.tf32 import using_tf32
from hpctrain.run.usage.torch_flops import FlopCounter
from hpctrain.torch_support.torch_attention_backends import without_attention_plans
from hpctrain.train.run import run_job, run_of
from hpctrain.train.trainer import Trainer

pytestmark = [pytest.mark.on_gpu, pytest.mark.most_ranks(2)]

COMMON = "run.curves=false run.progress=none run.log_every=1 training.batch_size=6 training.max_steps=4"
COMMON += " training.precision=bf16_mixed optimizer.name=sgd optimizer.lr=0.1 data.test_fraction=0.2"
RECOMPUTED = "training.checkpoint_activations=true"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture(autouse=True)
def new_process(emulator, monkeypatch):
    emulator.counters.attention_plans.clear()
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)  # on a GPU, transformers may ask for kernels


@pytest.fixture
def train(world, folder, emulator, monkeypatch):
    """Returns the losses and gradient norms, the plans of all steps, and the host's waits in the last one."""
    steps, run_step = [], Trainer._run_step

    def counted_step(trainer, batch):
        with emulator.counted() as step:
            steps.append(step)
            return run_step(trainer, batch)

    def run(name, settings):
        steps.clear()
        words = f"{COMMON} run.dir={folder / name} {settings}".replace("=ALL", f"={world.group.size}").split()
        loaded = world.ranks.collect(lambda: load_continued(None, words, world.group.size))[0]
        run_job(run_of(loaded.job, world), loaded).synchronizer.close()
        world.comm.idle_barrier()
        assert torch.backends.cuda.cudnn_sdp_enabled()
        lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
        numbers = [line[key] for line in lines for key in ("loss", "test_loss", "gradient_norm") if key in line]
        return numbers, sum(step.attention_plans for step in steps), steps[-1].waits

    monkeypatch.setattr(Trainer, "_run_step", counted_step)
    return run


@pytest.fixture
def llama(world, folder):
    def write():
        save_model(folder / "model", "llama", intermediate_size=32)
        write_jsonl(folder / "a.jsonl", [{"text": text} for text in texts(60)])

    world.ranks.once(write)
    paths = f"model.pretrained={folder}/model data.path={folder}/a.jsonl data.cache_dir={folder}/cache"
    return f"task.kind=causal_lm training.clip_norm=100 {paths}"


def test_the_emulator_counts_new_sizes_and_strides(emulator, device):
    row = torch.ones(1, 2, 9, 8, dtype=torch.bfloat16, device=device)
    part = row[:, :, :5]
    with emulator.counted() as seen:
        for x in (row, row, part, part.contiguous(), row.float()):
            scaled_dot_product_attention(x, x, x)
        with without_attention_plans():
            scaled_dot_product_attention(*[row[:, :, :4]] * 3)
    assert seen.attention_plans == 3


@pytest.mark.parametrize(
    ("dtype", "width", "boundaries", "longest", "message"),
    [
        (torch.float32, 8, torch.int32, 3, "bfloat16"),
        (torch.float16, 12, torch.int32, 3, "width"),
        (torch.float16, 8, torch.int64, 3, "int32"),
        (torch.float16, 8, torch.int32, 2, "longest"),
    ],
)
def test_the_emulator_checks_the_one_call(device, dtype, width, boundaries, longest, message):
    varlen = pytest.importorskip("torch.nn.attention.varlen")
    x = torch.ones(5, 2, width, dtype=dtype, device=device)
    places = torch.tensor([0, 2, 5], dtype=boundaries, device=device)
    with pytest.raises(RuntimeError, match=message):
        varlen.varlen_attn(x, x, x, places, places, longest, longest)


@pytest.mark.parametrize(
    ("kind", "options", "num_calls"),
    [
        ("llama", {}, 2),
        ("mistral", {"sliding_window": 3}, 2),
        ("llama", {"head_dim": 12}, 0),
        slow("gemma3_text", {"sliding_window": 3, "query_pre_attn_scalar": 2}, 2),
        slow("gpt2", {"scale_attn_by_inverse_layer_idx": True}, 2),
        slow("llama4_text", {"attention_chunk_size": 4, "attn_temperature_tuning": False, "moe_layers": []}, 0),
    ],
)
def test_a_row_has_the_gradients_of_a_padded_batch(emulator, device, kind, options, num_calls):
    model = tiny_model(kind, device, **options)
    with one_calls() as calls:
        check_row_against_padding(model)
    assert len(calls) == num_calls


@pytest.mark.parametrize("version", ["without the call", "without scale, windows and shared keys"])
@pytest.mark.parametrize("window", [None, 3])
def test_older_versions_of_torch(emulator, device, monkeypatch, version, window):
    newest, _ = torch_row_attention._varlen_attention()

    def older(*arguments, is_causal):
        return newest(*arguments, window_size=(-1, 0 if is_causal else -1))

    found = (None, ()) if version == "without the call" else (older, ["is_causal"])
    monkeypatch.setattr(torch_row_attention, "_varlen_attention", lambda: found)
    model = tiny_model("mistral", device, sliding_window=window)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    with emulator.counted() as passes, one_calls() as calls:
        gradients_of(model, ["unpadded"])
    assert passes.attention_plans == 0
    assert bool(calls) == (found[0] is older and not window)
    check_row_against_padding(model)


@pytest.mark.parametrize("fault", [None, "boundaries", "window", "scale", "gradient"])
def test_the_trial_of_levers_finds_a_faulty_kernel(device, monkeypatch, fault):
    right, parameters = torch_row_attention._varlen_attention()

    def kernel(query, key, value, *places, scale, window_size, **options):
        if fault == "boundaries":
            places = *[places[0][[0, -1]]] * 2, len(query), len(query)
        if fault == "gradient":
            key = 2 * key - key.detach()
        options |= {"scale": None if fault == "scale" else scale}
        return right(query, key, value, *places, window_size=(-1, 0) if fault == "window" else window_size, **options)

    monkeypatch.setattr(torch_row_attention, "_varlen_attention", lambda: (kernel, parameters))
    model = tiny_model("gemma3_text", device, sliding_window=4096, query_pre_attn_scalar=2).float().eval()
    model.config._attn_implementation = "sdpa"
    tokens, targets, layout = lay_out([[torch.arange(3, 9)], [torch.arange(9, 13)]])
    batch = {"input_ids": tokens.to(device)}, targets.to(device), layout.to(device)
    with torch.no_grad():
        reasons = failing_levers(model, batch, ["unpadded"], "bf16_mixed", has_stages=False)
    assert reasons == ({"unpadded": "torch's varlen_attn fails its trial on this GPU"} if fault else {})


def test_the_trial_of_levers_does_without_tf32(train, llama, monkeypatch):
    def refuse(*_, **__):
        raise SettingsError(f"TF32 is {'on' if torch.backends.cuda.matmul.allow_tf32 else 'off'}")

    monkeypatch.setattr("hpctrain.pretrained.torch_causal_lm.failing_levers", refuse)
    with using_tf32(True):
        with pytest.raises(SettingsError, match="TF32 is off"):
            train("run", llama)
        assert torch.backends.cuda.matmul.allow_tf32


@pytest.mark.parametrize("backend", [SDPBackend.MATH, SDPBackend.CUDNN_ATTENTION])
def test_a_program_keeps_its_choice_of_backends(emulator, device, backend):
    model = tiny_model("llama", device)
    with sdpa_kernel([backend, SDPBackend.MATH]), emulator.counted() as passes, one_calls() as calls:
        gradients_of(model, ["unpadded"])
        assert torch.backends.cuda.cudnn_sdp_enabled() == (backend == SDPBackend.CUDNN_ATTENTION)
    assert not calls
    assert bool(passes.attention_plans) == (backend == SDPBackend.CUDNN_ATTENTION)


@pytest.mark.parametrize("recomputes", [False, True])
def test_the_one_call_has_the_flops_of_its_records(device, recomputes):
    model = tiny_model("llama", device)
    flops = []
    for backends in (sdpa_kernel(SDPBackend.MATH), nullcontext()):
        with backends:
            counter = FlopCounter()
            gradients_of(model, ["unpadded"])
            counter.stop()
        flops.append(counter.flops())
        if recomputes:
            model.gradient_checkpointing_enable({"use_reentrant": False})
    assert flops[0] == flops[1]


@pytest.mark.parametrize(
    "settings",
    [
        RECOMPUTED,
        slow(f"{RECOMPUTED} parallel.domain=ALL"),
        slow("model.lora.r=2"),
        slow("parallel.tensor=ALL"),
        slow("parallel.pipeline=ALL parallel.micro_batches=2"),
        slow("parallel.shard=parameters training.precision=fp16_mixed"),
    ],
)
def test_tuning_needs_no_plan(train, llama, settings):
    with one_calls() as calls:
        expected, plans, _ = train("padded", f"{llama} {settings} training.levers=[]")
        assert (plans, len(calls)) == (0, 0)
        found, plans, waits = train("row", f"{llama} {settings}")
    assert plans == 0
    assert calls
    assert not [wait for wait in waits if "hpctrain/pretrained" in wait]
    assert found == pytest.approx(expected, rel=2**-6)


@pytest.mark.slow
def test_packed_records_need_no_plan(train, llama):
    with one_calls() as calls:
        assert train("apart", f"{llama} data.packing=apart")[1] == 0
    assert calls


@pytest.mark.slow
def test_padded_samples_of_one_length_keep_cudnn(train, llama):
    assert train("packed", f"{llama} data.packing=true data.max_tokens=8 training.levers=[]")[1] == 1


@pytest.mark.slow
@pytest.mark.parametrize("case", ["masked", "bart", "tags", "pairs"])
def test_other_kinds_of_tuning_need_no_plan(train, world, folder, case):
    world.ranks.once(lambda: tuning_kinds.prepare(folder, case))
    assert train("run", f"{' '.join(tuning_kinds.settings_of(folder, case))} {RECOMPUTED}")[1] == 0


@pytest.mark.parametrize("case", ["llama", slow("bart"), slow("pairs")])
def test_generation_and_predictions_need_no_plan(train, llama, world, folder, emulator, device, case):
    settings = f"{llama} data.packing=true data.max_tokens=16"
    if case != "llama":
        world.ranks.once(lambda: tuning_kinds.prepare(folder / case, case))
        settings = " ".join(tuning_kinds.settings_of(folder / case, case))
    train("run", f"{settings} training.max_steps=1")
    trained = hpctrain.load_model(folder / "run")
    trained.module.to(device, torch.bfloat16)
    trained.task.max_new_tokens = 4
    prompts = ["w1 w2 w3", "w4"] if case == "llama" else tuning_kinds.records_of(case)[:2]
    with emulator.counted() as predicting:
        assert len(trained.predict(prompts)) == 2
    assert predicting.kernels
    assert predicting.attention_plans == 0
