"""`training.levers` save work and change no result; a model that does not permit one trains without it."""

from __future__ import annotations

import json

import numpy as np
import pytest
import torch
from support.tiny_pretrained import VOCABULARY, save_model, texts, write_jsonl

import hpctrain
from hpctrain.errors import ModelError, SettingsError
from hpctrain.pretrained import torch_lever_pass
from hpctrain.pretrained.torch_causal_lm import CausalLM
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

COMMON = (
    "run.curves=false run.progress=none run.log_every=1 run.resume=auto training.batch_size=12 training.max_steps=4 "
    "data.max_tokens=32 optimizer.name=sgd optimizer.lr=0.1 task.kind=causal_lm data.test_fraction=0.22"
)
ALL = "unpadded, labelled, chunked, balanced"
NONE = "training.levers=[]"
STAGES = "parallel.pipeline=2 parallel.micro_batches=2"
RECOMPUTED = "training.checkpoint_activations=true"
MESHES = [
    f"training.accumulate=2 {RECOMPUTED}",
    "parallel.shard=parameters",
    "parallel.shard=parameters comm.device_path=gloo",
    "parallel.tensor=2",
    STAGES,
    f"{STAGES} parallel.schedule=zb_v {RECOMPUTED}",
]
SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": len(VOCABULARY) + 1}
HEADS = {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}
LONG_ROPE = {
    "original_max_position_embeddings": 20,
    "rope_scaling": {"type": "longrope", "short_factor": [1.0] * 4, "long_factor": [4.0] * 4},
}


class Jobs:
    def __init__(self, group, folder):
        self.group, self.folder = group, folder
        self.header = ""
        pairs = zip(texts(64)[::2], texts(64)[1::2], strict=True)
        self.records = [{"prompt": prompt, "completion": f" {answer}"} for prompt, answer in pairs]

    def save(self, kind, **options):
        import transformers as hf

        if self.group.rank == 0:
            write_jsonl(self.folder / "a.jsonl", self.records)  # the last batch leaves ranks without a sample
            save_model(self.folder / "model", "gpt2")
            config = hf.AutoConfig.for_model(kind, **SIZES | options, bos_token_id=1, eos_token_id=2)
            hf.AutoModelForCausalLM.from_config(config).save_pretrained(self.folder / "model")
        self.group.comm.idle_barrier()

    def train(self, name, settings=""):
        """Return the results by step and name."""
        world, folder = fit.joined_world(), self.folder
        words = [*COMMON.split(), f"run.dir={folder / name}", f"model.pretrained={folder / 'model'}"]
        words += [f"data.path={folder / 'a.jsonl'}", f"data.cache_dir={folder / 'cache'}", *settings.split()]
        loaded = world.ranks.collect(lambda: load_continued(None, words, self.group.size))[0]
        run_job(run_of(loaded.job, world), loaded)
        world.comm.idle_barrier()
        lines = [*map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())]
        names = "loss", "test_loss", "gradient_norm"
        return {(line["step"], key): line[key] for line in lines for key in names if key in line}

    def check_weights(self, name, expected):
        ours, theirs = (hpctrain.load_model(self.folder / run).module.state_dict() for run in (name, expected))
        for key, weight in theirs.items():
            np.testing.assert_allclose(ours[key], weight, atol=1e-6, err_msg=key)


@pytest.fixture
def jobs(group, folder, monkeypatch):
    jobs = Jobs(group, folder)
    prepare = CausalLM.prepare_model

    def keeping_header(*arguments):
        jobs.header = prepare(*arguments)
        return jobs.header

    monkeypatch.setattr(CausalLM, "prepare_model", keeping_header)
    monkeypatch.setattr(torch_lever_pass, "_CHUNK_LOGITS", 0)
    monkeypatch.setattr(torch_lever_pass, "_FEWEST_CHUNK_TOKENS", 7)  # so ranks differ in their numbers of chunks
    return jobs


def test_levers_keep_the_weights_with_dropout(jobs):
    jobs.save("gpt2", n_head=4)
    expected = jobs.train("plain", NONE)
    assert jobs.header == "none"
    assert jobs.train("run") == pytest.approx(expected, rel=1e-5)
    assert jobs.header == ALL
    jobs.check_weights("run", "plain")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gpt2", "gemma3_text"])
@pytest.mark.parametrize("lora", ["", 'model.lora={r=4,dropout=0.1} model.added_tokens=["<new>"]'])
def test_every_mesh_has_the_weights_of_padded_batches(group, jobs, kind, lora):
    jobs.save(kind, num_hidden_layers=4, **({"n_head": 4} if kind == "gpt2" else {**HEADS, "sliding_window": 9}))
    settings = f"training.dtype=float64 {lora}"
    expected = jobs.train("plain", f"{NONE} {settings}")
    for number, mesh in enumerate(MESHES[: 3 if group.size % 2 else None]):
        assert jobs.train(f"run{number}", f"{settings} {mesh}") == pytest.approx(expected, rel=1e-6), mesh
        assert jobs.header == ALL, mesh
        jobs.check_weights(f"run{number}", "plain")


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["", "model.lora={r=4}", "model.lora={r=4} parallel.shard=parameters"])
def test_sixteen_bits_keep_the_levers(jobs, settings):
    jobs.save("llama", **HEADS, dtype="bfloat16")
    settings += " training.precision=bf16_mixed"
    expected = jobs.train("plain", f"{NONE} {settings}")
    assert jobs.train("run", settings) == pytest.approx(expected, rel=2**-7)
    assert jobs.header == ALL


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "levers"),
    [
        (
            "gemma3_text",
            {**HEADS, "sliding_window": 9, "final_logit_softcapping": 30.0},
            "unpadded, labelled, balanced",
        ),
        ("phi3", {**HEADS, **LONG_ROPE, "pad_token_id": 3}, "unpadded, labelled, chunked"),
        ("mamba", {}, "labelled, chunked"),
        ("bloom", {"n_head": 4}, "labelled, chunked"),
        ("lfm2", {**HEADS, "layer_types": ["conv", "full_attention"]}, "labelled, chunked"),
        ("opt", {"num_attention_heads": 4, "ffn_dim": 32, "word_embed_proj_dim": 32, "dropout": 0.0}, ALL),
    ],
)
def test_a_model_gets_the_levers_that_it_permits(jobs, kind, options, levers):
    jobs.save(kind, **options)
    expected = jobs.train("plain", NONE)
    assert jobs.train("run") == pytest.approx(expected, rel=1e-5)
    assert jobs.header.split(";")[0] == levers


@pytest.mark.slow
def test_packed_records_stay_apart(jobs):
    jobs.save("llama", **HEADS)
    expected = jobs.train("plain", f"{NONE} training.batch_size=25")
    assert jobs.train("run", "data.packing=apart training.batch_size=25") == pytest.approx(expected, rel=1e-5)
    with pytest.raises(SettingsError, match='needs the lever "unpadded"'):
        jobs.train("refused", f"data.packing=apart {NONE}")


@pytest.mark.slow
def test_the_router_has_the_loss_and_the_gradient_of_the_model(jobs, folder):
    import transformers as hf

    jobs.records = [{"text": texts(3)[2]}] * 12  # so that all micro-batches have the same load
    jobs.save("mixtral", **HEADS, num_local_experts=3, output_router_logits=True, router_aux_loss_coef=0.5)
    results = jobs.train("run", "data.test_fraction=0")
    assert jobs.header == ALL
    model = hf.AutoModelForCausalLM.from_pretrained(folder / "model")
    tokens = torch.tensor([[1, *map(VOCABULARY.index, texts(3)[2].split()), 2]])
    loss = model(tokens, labels=tokens).loss
    norm = torch.cat([part.flatten() for part in torch.autograd.grad(loss, [*model.parameters()])]).norm()
    assert (results[1, "loss"], results[1, "gradient_norm"]) == pytest.approx((loss.item(), norm.item()), rel=1e-5)
    assert len(hpctrain.load_model(folder / "run").predict(["w1 w2", "w3"])) == 2


@pytest.mark.slow
def test_a_loss_that_is_not_explained_is_refused(jobs, monkeypatch):
    from transformers.loss.loss_utils import LOSS_MAPPING, ForCausalLMLoss

    jobs.save("llama", **HEADS)
    monkeypatch.setitem(LOSS_MAPPING, "ForCausalLM", lambda **options: ForCausalLMLoss(**options) + 0.01)
    with pytest.raises(ModelError, match="would leave out a term"):
        jobs.train("run")


@pytest.mark.slow
def test_a_run_without_the_setting_resumes_without_levers(group, jobs, folder):
    jobs.save("gpt2", n_head=4)
    expected = jobs.train("plain", NONE)
    jobs.train("run", f"{NONE} training.max_steps=3")
    for path in (folder / "run").rglob("job.json") if group.rank == 0 else ():
        record = {**json.loads(path.read_text(), object_hook=without_levers), "format": 1}
        record["data"]["legacy_records"] = False
        path.write_text(json.dumps(record))
    group.comm.idle_barrier()
    assert jobs.train("run") == expected
    assert jobs.header == "none"


def without_levers(entries):
    return {name: value for name, value in entries.items() if not name.endswith("levers")}


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
def test_a_run_from_before_the_loss_of_routers_keeps_its_loss_and_its_stages(group, jobs, monkeypatch):
    monkeypatch.setattr("hpctrain.run.start.load._check_readers", lambda *_: None)
    jobs.save("mixtral", **HEADS, num_hidden_layers=4, output_router_logits=True, router_aux_loss_coef=0.5)
    old = f'{NONE} data.earlier_readers=["records"]'
    expected = jobs.train("plain", f"{old} model.options.output_router_logits=false")
    assert jobs.train("run", f"{old} parallel.pipeline={group.size}") == pytest.approx(expected, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("mesh", ["data", "pipeline", "tensor"])
def test_an_attention_that_takes_only_16_bits_trains(group, jobs, folder, mesh):
    from transformers import AttentionInterface
    from transformers.integrations.sdpa_attention import sdpa_attention_forward

    dtypes = set()

    def attention(module, query, *args, **kwargs):
        dtypes.add(query.dtype)
        return sdpa_attention_forward(module, query, *args, **kwargs)

    AttentionInterface.register("sixteen_bits", attention)
    jobs.save("llama", **HEADS)
    settings = f"training.precision=bf16_mixed parallel.{mesh}={group.size if mesh == 'data' else 2 - group.size % 2}"
    expected = jobs.train("plain", settings)
    results = jobs.train("run", f"{settings} model.options.attn_implementation=sixteen_bits")
    assert results == pytest.approx(expected, rel=2**-5)
    hpctrain.load_model(folder / "run").outputs(torch.ones(1, 3, dtype=torch.int64))  # in float32, without the kernel
    assert dtypes == {torch.bfloat16}
    assert jobs.header.startswith("labelled, chunked")
