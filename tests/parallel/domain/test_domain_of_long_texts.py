"""A Llama whose positions are divided, with activation checkpointing and packed records, in loops and in jobs."""

from __future__ import annotations

import json
from itertools import accumulate

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.tiny_pretrained import save_model, texts, write_jsonl

import hpctrain
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.pretrained import torch_lever_pass
from hpctrain.pretrained.torch_lever_trials import attend_by_record
from hpctrain.pretrained.torch_token_layout import lay_out
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

pytestmark = [pytest.mark.slow, pytest.mark.mpi(min_size=2), pytest.mark.filterwarnings("error:domain=")]

COMMON = (
    "run.curves=false run.progress=lines run.log_every=1 training.batch_size=4 training.max_steps=2 "
    "data.max_tokens=32 optimizer.name=sgd optimizer.lr=0.1 task.kind=causal_lm"
)
RECOMPUTED = "training.checkpoint_activations=true"
PACKED = "data.packing=apart"
LORA = "model.lora={r=4,dropout=0.1}"


def llama(layers=2):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 24, "intermediate_size": 96, "num_attention_heads": 12, "num_key_value_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=200, num_hidden_layers=layers, use_cache=False, **sizes))


def distribute(model, group, *, recomputes):
    if recomputes:
        recompute_activations(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    example = {"input_ids": torch.arange(18).view(2, 9)}
    hpctrain.distribute(model, optimizer, group=group, domain=group.size, example_inputs=example)


def loss(outputs, targets):
    return torch.nn.functional.cross_entropy(outputs["logits"].mT, targets, reduction="none").mean(1)


@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("way", ["blocks", "reentrant", "non-reentrant"])
def test_a_loop_recomputes_packed_records(group, way, has_hook):
    alone, model = llama(), llama()
    tokens = torch.randint(200, (2, 23))
    positions = torch.cat([torch.arange(length) for length in (5, 12, 6)]).repeat(2, 1)
    inputs = {"input_ids": tokens, "position_ids": positions}
    if way != "blocks":
        model.gradient_checkpointing_enable({"use_reentrant": way == "reentrant"})
    distribute(model, group, recomputes=way == "blocks")
    if has_hook:
        for hooked in (alone, model):
            hooked.model.layers[0].mlp.register_forward_hook(lambda _, __, x: x.flip(1).sin())
    loss(alone(**inputs), tokens).mean().backward()
    hpctrain.forward_backward(model, loss, inputs, tokens)
    for parameter, expected in zip(model.parameters(), alone.parameters(), strict=True):
        assert (parameter.grad - expected.grad).norm() < 1e-5 * expected.grad.norm()
    hpctrain.close(model)


def peak_bytes(group, *, recomputes):
    """Of the tensors that the passes for one packed sample allocate."""
    model = llama(layers=6)
    attend_by_record(model)
    torch_lever_pass.accept_layouts(model)
    distribute(model, group, recomputes=recomputes)
    tokens, targets, layout = lay_out([torch.randint(200, (12, 129)).unbind()])
    inputs = {"input_ids": tokens, "layout": layout, "levers": ("unpadded", "labelled", "chunked")}
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        hpctrain.forward_backward(model, lambda outputs, _: outputs[torch_lever_pass.LOSSES], inputs, targets)
    hpctrain.close(model)
    events = sorted(profile.kineto_results.events(), key=lambda event: event.start_ns())
    return max(accumulate(event.nbytes() for event in events if event.name() == "[memory]"))


def test_ranks_and_checkpoints_both_lower_the_peak(group):
    whole = [peak_bytes(group.alone(), recomputes=recomputes) for recomputes in (False, True)]
    divided = [peak_bytes(group, recomputes=recomputes) for recomputes in (False, True)]
    assert divided[0] < (1 / group.size + 0.1) * whole[0]
    assert divided[1] < (1 / group.size + 0.1) * whole[1]
    assert divided[1] < divided[0] / 2


@pytest.fixture
def train(group, folder, monkeypatch):
    """A function that trains, with the logits in several chunks, and returns the losses and the gradient norms."""
    monkeypatch.setattr(torch_lever_pass, "_CHUNK_LOGITS", 1)
    monkeypatch.setattr(torch_lever_pass, "_FEWEST_CHUNK_TOKENS", 9)
    if group.rank == 0:
        save_model(folder / "model", "llama", intermediate_size=32)
        write_jsonl(folder / "a.jsonl", [{"text": text} for text in texts(60)])
    group.comm.idle_barrier()

    def run(name, settings):
        world = fit.joined_world()
        paths = [f"run.dir={folder / name}", f"model.pretrained={folder / 'model'}", f"data.path={folder / 'a.jsonl'}"]
        words = [*COMMON.split(), *paths, f"data.cache_dir={folder / 'cache'}", *settings.split()]
        loaded = world.ranks.collect(lambda: load_continued(None, words, group.size))[0]
        run_job(run_of(loaded.job, world), loaded)
        world.comm.idle_barrier()
        lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
        return [line[key] for line in lines for key in ("loss", "test_loss", "gradient_norm") if key in line]

    return run


@pytest.mark.parametrize(
    ("settings", "tolerance"),
    [
        (PACKED, 1e-5),
        ("training.levers=[] parallel.check=false", 1e-5),
        (f"{PACKED} {LORA} parallel.shard=parameters", 1e-5),
        (f"{PACKED} parallel.shard=parameters training.precision=bf16_mixed", 2**-7),
        (f"{PACKED} {LORA} parallel.shard=parameters training.precision=bf16_mixed", 2**-7),
    ],
)
def test_a_job_has_the_results_of_replicas(group, train, capsys, settings, tolerance):
    expected = train("replicas", settings)
    results = train("domain", f"{settings} {RECOMPUTED} parallel.domain={group.size}")
    assert results == pytest.approx(expected, rel=tolerance)
    assert "gathers all rows" not in "".join(capsys.readouterr())


@pytest.mark.mpi(min_size=4)
def test_packed_records_with_a_second_axis(train):
    expected = train("replicas", PACKED)
    for axis in ("shard=parameters", "tensor=2", "pipeline=2"):
        results = train(axis.partition("=")[0], f"{PACKED} {RECOMPUTED} parallel.domain=2 parallel.{axis}")
        assert results == pytest.approx(expected, rel=1e-5), axis
