"""Every kind of export, loaded by plain transformers or peft, has the loss that its job reported."""

from __future__ import annotations

import json
import shutil

import pytest
import torch
from support.tiny_pretrained import TEMPLATE, save_model, texts, write_jsonl
from torch.nn.functional import cross_entropy

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.errors import ModelError, SettingsError
from hpctrain.pretrained import torch_task
from hpctrain.pretrained.hub import model_folder
from hpctrain.pretrained.torch_export_weights import save_merged
from hpctrain.pretrained.torch_generate import end_of_turn
from hpctrain.run.start.load import load_continued
from hpctrain.torch_support.tracing.torch_deferred_init import is_deferred, materialize
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of
from hpctrain.train.tasks.find_task import create_task
from hpctrain.train.tasks.torch_task_model import seeded

pytestmark = pytest.mark.slow

RECORDS = [{"text": f"<a> {text} <b> <c>", "label": len(text) % 3} for text in texts(8)]
QUIET = ("run.curves=false", "run.progress=none", "training.max_steps=3", "optimizer.name=adamw", "optimizer.lr=0.01")
LORA = "model.lora={r=2}"
TOKENS = 'model.added_tokens=["<a>","<b>","<c>","w3"]'
NEW = "model.from_config=true"
CLASSES = "task.kind=text_classification"
TIED = {"tie_word_embeddings": True}
KINDS = {
    "whole": ("llama", {}, []),
    "tied": ("gpt2", {}, []),
    "lora": ("llama", {}, [LORA]),
    "lora_on_tied": ("llama", TIED, ['model.lora={r=2,targets=["embed_tokens","q_proj"]}']),
    "ema": ("gpt2", {}, [LORA, "training.ema=0.5"]),
    "experts": ("mixtral", {}, []),
    "experts_lora": ("mixtral", {"num_local_experts": 5}, [LORA]),
    "experts_by_name": ("mixtral", {}, ['model.lora={r=2,targets=["w1","w3"]}']),
    "tokens": ("llama", {}, [TOKENS]),
    "tokens_tied": ("gpt2", {}, [TOKENS]),
    "tokens_lora": ("llama", {}, [TOKENS, LORA]),
    "tokens_lora_tied": ("llama", TIED, [TOKENS, LORA]),
    "tokens_lora_spare_rows": ("llama", {"vocab_size": 640}, [TOKENS, LORA]),
    "classifier": ("bert", {}, [CLASSES]),
    "classifier_lora": ("bert", {}, [CLASSES, LORA, TOKENS]),
    "config": ("llama", {}, [NEW, TOKENS, "model.options.num_hidden_layers=3"]),
    "config_tied": ("gpt2", {}, [NEW]),
    "config_experts": ("mixtral", {}, [NEW]),
}


def once(work):
    return fit.joined_world().ranks.once(work)


def prepare(folder, kind, records=RECORDS, **options):
    once(lambda: [save_model(folder / "model", kind, **options), write_jsonl(folder / "a.jsonl", records)])


def settings_in(folder):
    paths = {"model.pretrained": "model", "data.path": "a.jsonl", "data.test_path": "a.jsonl", "data.cache_dir": "c"}
    return ["task.kind=causal_lm", *(f"{name}={folder / path}" for name, path in paths.items())]


def validation_losses(run):
    fit.joined_world().comm.idle_barrier()
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [line["test_loss"] for line in lines if "test_loss" in line]


def train(run, *settings):
    """Return the last validation loss."""
    world = fit.joined_world()
    given = [*QUIET, *settings_in(run.parent), "optimizer.eps=1e-4", f"run.dir={run}", "run.resume=auto", *settings]
    loaded = world.ranks.collect(lambda: load_continued(None, given, world.group.size))[0]
    run_job(run_of(loaded.job, world), loaded)
    return validation_losses(run)[-1]


def export(run, *options, code=0):
    out = run.with_name("exported")
    shutil.rmtree(out, ignore_errors=True)
    assert checkpoint_command(["export", str(run), str(out), "--format", "pretrained", *options]) == code
    assert out.exists() == (code == 0)
    return out


@torch.no_grad()
def loss_of(out, classifies=False):
    import peft
    import transformers

    kind = "SequenceClassification" if classifies else "CausalLM"
    if (out / "adapter_config.json").exists():
        options = {"num_labels": len(json.loads((out / "labels.json").read_text()))} if classifies else {}
        model = getattr(peft, f"AutoPeftModelFor{kind}").from_pretrained(out, dtype=torch.float32, **options)
    else:
        auto = getattr(transformers, f"AutoModelFor{kind}")
        model, report = auto.from_pretrained(out, dtype=torch.float32, output_loading_info=True)
        assert not any(report.values())
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    losses = []
    for record in RECORDS:
        tokens = tokenizer(record["text"] + " </s>" * (not classifies), return_tensors="pt").input_ids
        logits = model(input_ids=tokens).logits
        pair = (logits, torch.tensor([record["label"]])) if classifies else (logits[0, :-1], tokens[0, 1:])
        losses.append(cross_entropy(*pair, reduction="none"))
    return pytest.approx(torch.cat(losses).mean().item(), abs=1e-5, rel=0)


def weights_in(out):
    from safetensors.torch import load_file

    return {name: tensor.clone() for file in out.glob("*.safetensors") for name, tensor in load_file(file).items()}


@pytest.mark.parametrize("name", KINDS)
def test_an_export_has_the_reported_loss(group, folder, name):
    kind, options, settings = KINDS[name]
    prepare(folder, kind, **options)
    if NEW in settings:
        once(lambda: [file.unlink() for file in folder.glob("model/*.safetensors")])
    reported = train(folder / "run", *settings)
    if group.rank == 0:
        assert reported == loss_of(export(folder / "run"), CLASSES in settings)
        if "model.lora" in str(settings):
            assert reported == loss_of(export(folder / "run", "--adapter"), CLASSES in settings)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", ["experts", "experts_lora"])
def test_divided_experts_resume_on_another_mesh(group, folder, name):
    kind, options, settings = KINDS[name]
    prepare(folder, kind, **options)
    expected = train(folder / "whole", *settings)
    run, tensor = folder / "run", f"parallel.tensor={2 - group.size % 2}"
    train(run, *settings, tensor, "training.max_steps=1")
    train(run, *settings, "parallel.tensor=1", "parallel.shard=parameters", "training.max_steps=2")
    reported = train(run, *settings, tensor, "parallel.shard=none")
    assert reported == pytest.approx(expected, abs=1e-5, rel=0)
    assert once(lambda: reported == loss_of(export(run)))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", ["experts_lora", "tokens", "tokens_lora", "tokens_lora_tied", "config", "config_tied"])
def test_meshes_train_and_export_the_same(group, folder, name):
    kind, options, settings = KINDS[name]
    prepare(folder, kind, **options)
    expected = train(folder / "run", *settings)
    for mesh in ["shard=parameters", *["pipeline=2", "tensor=2"] * (group.size % 2 == 0)]:
        run = folder / mesh[:5]
        train(run, *settings, f"parallel.{mesh}", "training.max_steps=2")
        reported = train(run, *settings, f"parallel.{mesh}")
        assert reported == pytest.approx(expected, abs=1e-5, rel=0), mesh
        assert once(lambda run=run, reported=reported: reported == loss_of(export(run))), mesh


def test_the_best_checkpoint_in_shards_and_16_bits(group, folder):
    from transformers import AutoModelForCausalLM

    prepare(folder, "llama")
    run = folder / "run"
    last = train(run, LORA, "checkpoint.keep_best=test_loss", "checkpoint.best_mode=max")
    best = max(validation_losses(run))
    if group.rank:
        return
    assert last != best == loss_of(export(run, "--best"))
    out = export(run, "--max-shard-size", "200KB")
    assert last == loss_of(out)
    assert max(file.stat().st_size for file in out.glob("*.safetensors")) < 202_000
    exact = weights_in(out)
    for name, dtype in {"stored": torch.bfloat16, "float16": torch.float16, "float32": torch.float32}.items():
        out = export(run, "--dtype", name, "--max-shard-size", "50KB")
        torch.testing.assert_close(weights_in(out), {key: exact[key].to(dtype) for key in exact}, atol=0, rtol=0)
        assert AutoModelForCausalLM.from_pretrained(out, dtype="auto").dtype == dtype
        assert loss_of(out).expected == pytest.approx(last, abs=torch.finfo(dtype).eps + 1e-5)
    for wrong in ("--max-shard-size=0GB", "--max-shard-size=5", "--adapter --dtype=stored", "model.lora.r=3"):
        export(run, *wrong.split(), code=2)
    (folder / "model").rename(folder / "moved")
    assert last == loss_of(export(run, f"model.pretrained={folder / 'moved'}"))


@pytest.mark.parametrize("name", ["experts_lora", "tokens_lora_tied"])
def test_mixed_precision_is_exported_in_float32(group, folder, name):
    kind, options, settings = KINDS[name]
    prepare(folder, kind, **options)
    reported = train(folder / "run", *settings, "training.precision=bf16_mixed", "training.checkpoint_activations=true")
    if group.rank == 0:
        out = export(folder / "run")
        assert {tensor.dtype for tensor in weights_in(out).values()} == {torch.float32}
        assert loss_of(out).expected == pytest.approx(reported, abs=torch.finfo(torch.bfloat16).eps)


@pytest.mark.parametrize("name", ["experts_lora", "tokens_lora_tied"])
def test_private_training(group, folder, name):
    kind, options, settings = KINDS[name]
    prepare(folder, kind, **options)
    once(lambda: write_jsonl(folder / "b.jsonl", RECORDS * 3))
    private = ("privacy.noise=1", "privacy.public_holdout=true", f"data.path={folder / 'b.jsonl'}")
    reported = train(folder / "run", *settings, *private)
    assert group.rank or reported == loss_of(export(folder / "run"))


def test_experts_get_adapters_unless_the_run_began_without(group, folder, monkeypatch, capsys):
    def has_adapted_experts(run):
        return any("experts" in name and "lora_" in name for name in hpctrain.load_model(run).module.state_dict())

    prepare(folder, "mixtral")
    train(folder / "new", LORA)
    assert has_adapted_experts(folder / "new")
    entry = {"name": str(folder / "model"), "revision": "main", "commit": ""}
    with_lora = torch_task.with_lora
    with monkeypatch.context() as released:
        released.setattr(torch_task, "with_lora", lambda *given, **_: with_lora(*given, by_peft=False))
        released.setattr(torch_task.PretrainedTask, "describe_model", lambda _: entry)
        train(folder / "old", LORA, "training.max_steps=1")
    for name, lora in {"old": LORA, "dropout": "model.lora={dropout=0.1}"}.items():
        capsys.readouterr()
        train(folder / name, lora)
        assert group.rank or "the experts have no LoRA adapters" in "".join(capsys.readouterr())
        assert not has_adapted_experts(folder / name)
    for target in ("q_prj", "lm_head"):
        with pytest.raises(ModelError, match=f'targets has "{target}"'):
            train(folder / target, f'model.lora.targets=["v_proj","{target}"]')


def test_lora_learns_an_added_end_of_turn_at_which_generation_stops(group, folder):
    from transformers import pipeline

    chat = [{"role": "user", "content": "w1"}, {"role": "assistant", "content": "<yes>"}]
    prepare(folder, "llama", [{"messages": chat}] * 8)
    template = f"data.chat_template={TEMPLATE.replace('<end>', '<stop>')}"
    assert "may not stop" in str(create_task(hpctrain.load_job(None, [*settings_in(folder), template])).report)
    train(folder / "run", LORA, template, 'model.added_tokens=["<yes>","<stop>"]', "training.max_steps=20")
    if group.rank == 0:
        assert hpctrain.load_model(folder / "run").predict([chat[:1]]) == ["<yes>"]
        generator = pipeline("text-generation", str(export(folder / "run")))
        assert (
            generator(chat[:1], max_new_tokens=9, do_sample=False)[0]["generated_text"][-1]["content"].strip()
            == "<yes>"
        )
        for ending, token in {"w0": 7, "w0 w1": None, "w0 <end> </s>": 6, "": None}.items():
            generator.tokenizer.chat_template = TEMPLATE.replace("<end>", ending)
            assert end_of_turn(generator.tokenizer) == token


def test_a_model_from_a_config_is_deferred_and_downloads_no_weights(group, folder, monkeypatch):
    prepare(folder, "llama")
    job = hpctrain.load_job(None, [*settings_in(folder), NEW, "model.options.vocab_size=40000"])
    assert job.optimizer.lr == 5e-4
    task = create_task(job)
    deferred = seeded(1, task.deferred_model)
    assert is_deferred(deferred.lm_head.weight)
    materialize(deferred.parameters())
    torch.testing.assert_close(deferred.state_dict(), seeded(1, task.model).state_dict(), atol=0, rtol=0)
    assert train(folder / "a", NEW) != train(folder / "b", NEW, "run.seed=7")
    with pytest.raises(SettingsError, match="would freeze the random weights"):
        train(folder / "wrong", NEW, LORA)
    patterns = []

    def download(name, allow_patterns, **_):
        patterns.extend(allow_patterns)
        return folder / "model"

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    model_folder("lab/tiny", fit.joined_world().ranks, for_images=False, with_weights=False)
    assert "safetensors" not in str(patterns)


@pytest.mark.parametrize("settings", [[TOKENS], [TOKENS, LORA], [LORA]], ids=["tokens", "both", "lora"])
@pytest.mark.parametrize("kind", ["MaskedLM", "Seq2SeqLM"])
def test_models_with_more_tied_weights_are_merged(group, tmp_path, kind, settings):
    import transformers

    class Tuning(torch_task.PretrainedTask):
        auto_class = f"AutoModelFor{kind}"

    save_model(tmp_path / "model", "bert")
    if kind == "Seq2SeqLM":
        config = transformers.T5Config(vocab_size=608, d_model=32, d_ff=8, num_layers=1, decoder_start_token_id=0)
        transformers.T5ForConditionalGeneration(config).save_pretrained(tmp_path / "model")
    write_jsonl(tmp_path / "a.jsonl", RECORDS)
    job = hpctrain.load_job(None, [*settings_in(tmp_path), *settings])
    task = Tuning(job.data, job.model, fit.joined_world().ranks, {}, False)
    task.deferred_model()  # a large model is created several times
    model = task.model().eval()
    tokens = torch.tensor([[5, 10, task.vocab_size - 1, 9]])
    model(input_ids=tokens, labels=tokens).loss.backward()
    torch.optim.SGD(model.parameters(), lr=0.05).step()
    expected = model(input_ids=tokens, labels=tokens).logits
    save_merged(model, tmp_path / "out", None, "")
    loaded = getattr(transformers, task.auto_class).from_pretrained(tmp_path / "out")
    torch.testing.assert_close(loaded(input_ids=tokens, labels=tokens).logits, expected, atol=1e-4, rtol=0)
    group.comm.idle_barrier()


USER_TASK = """
import hpctrain, peft, torch, transformers

class Tune(hpctrain.Task):
    def __init__(self, alpha=2):
        self.alpha = alpha

    def datasets(self):
        self.tokenizer = transformers.AutoTokenizer.from_pretrained({base!r})
        rows = [torch.tensor(self.tokenizer(record["text"] + " </s>").input_ids) for record in {records}]
        return rows, rows

    def collate(self, rows):
        tokens = torch.nn.utils.rnn.pad_sequence(rows, True, -100)
        return tokens[:, :-1].clamp(min=0), tokens[:, 1:]

    def model(self):
        model = transformers.AutoModelForCausalLM.from_pretrained({base!r}, dtype=torch.float32, use_cache=False)
        {change}
        return model

    def loss(self, outputs, batch):
        return torch.nn.functional.cross_entropy(outputs["logits"].mT, batch[1], reduction="none").sum(1)

    def weights(self, batch):
        return (batch[1] >= 0).sum(1)
"""
PEFT = "model = peft.get_peft_model(model, peft.LoraConfig(task_type='CAUSAL_LM', lora_alpha=self.alpha, {}))"
USER_MODELS = {  # the change to the model, and the exit codes of the merged export and of the adapter
    "plain": ("", 0, 2),
    "dora": (PEFT.format("use_dora=True"), 0, 0),
    "tied_target": (PEFT.format("target_modules=['lm_head']"), 0, 0),
    "tied_copy": (PEFT.format("modules_to_save=['lm_head']"), 0, 0),
    "unfrozen": (PEFT.format("") + "; model.model.model.norm.requires_grad_()", 0, 2),
    "wrapped": ("model = torch.nn.Sequential(model)", 2, 2),
}


@pytest.mark.filterwarnings("ignore::UserWarning:peft")
@pytest.mark.parametrize("name", USER_MODELS)
def test_the_task_of_a_user(group, folder, monkeypatch, capsys, name):
    change, *codes = USER_MODELS[name]
    prepare(folder, "llama", **TIED)
    source = USER_TASK.format(base=str(folder / "model"), records=RECORDS, change=change)
    once(lambda: (folder / f"tune_{name}.py").write_text(source))
    monkeypatch.syspath_prepend(folder)
    run = folder / "run"
    hpctrain.fit(__import__(f"tune_{name}").Tune(alpha=16), *QUIET, f"run.dir={run}", "training.batch_size=8")
    reported = validation_losses(run)[-1]
    if group.rank == 0:
        export(run, code=2)
        assert "add task.options.alpha=16" in capsys.readouterr().err
        for options, code in zip([(), ("--adapter",)], codes, strict=True):
            out = export(run, *options, "task.options.alpha=16", code=code)
            assert code or reported == loss_of(out)
