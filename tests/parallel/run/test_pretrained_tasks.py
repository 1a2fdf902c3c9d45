"""Jobs with `task.kind` equal transformers' Trainer on every mesh, are continued on others, and are exported."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import numpy as np
import pytest
import torch
from support.tiny_pretrained import VOCABULARY, save_model, texts, write_jsonl

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.model_parallel.tensor import torch_placement_check
from hpctrain.pretrained.hub import model_folder
from hpctrain.run.start.load import load_continued
from hpctrain.torch_support.tracing.torch_deferred_init import _DeferredValues
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of
from hpctrain.train.tasks.find_task import create_task
from hpctrain.train.tasks.torch_task_model import seeded

pytestmark = pytest.mark.slow

TEXTS = texts(21)
COMMON = ("run.curves=false", "run.progress=none", "run.log_every=1", "training.batch_size=8", "run.resume=auto")
ADAMW = ("optimizer.name=adamw", "optimizer.lr=0.003", "optimizer.weight_decay=0", "optimizer.eps=1e-6")
ALONE = ("parallel.shard=none", "parallel.tensor=1", "parallel.pipeline=1")
MESHES = [(), ("parallel.shard=parameters",), ("parallel.tensor=2",), ("parallel.pipeline=2",)]

# Trainer joins the MPI world that it finds, so it gets a process of its own.
ORACLE = """
import json, sys, torch, transformers as hf
folder, texts = sys.argv[1], json.loads(sys.argv[2])
tokenizer = hf.AutoTokenizer.from_pretrained(folder + "/model", pad_token="<pad>")
rows = [tokenizer(text + " </s>") for text in texts]
arguments = hf.TrainingArguments(
    folder + "/trainer", per_device_train_batch_size=8, num_train_epochs=2, learning_rate=0.003, adam_epsilon=1e-6,
    lr_scheduler_type="constant", max_grad_norm=1.0, logging_steps=1, save_strategy="no", use_cpu=True, report_to=[],
    train_sampling_strategy="sequential",
)
model = hf.AutoModelForCausalLM.from_pretrained(folder + "/model", dtype=torch.float32)
for row in rows:  # Trainer may count the first token, which nothing predicts, in the divisor of its mean
    row["labels"] = [-100, *row["input_ids"][1:]]
trainer = hf.Trainer(model, arguments, hf.DataCollatorForSeq2Seq(tokenizer), rows)
trainer.train()
model.save_pretrained(folder + "/expected")
json.dump([line["loss"] for line in trainer.state.log_history[:-1]], open(folder + "/losses.json", "w"))
"""


def train(folder, name, *settings):
    """Returns the trainer, and the loss of each step so far."""
    world = fit.joined_world()
    paths = (f"run.dir={folder / name}", f"model.pretrained={folder / 'model'}")
    cache = [] if "task.kind=image_classification" in settings else [f"data.cache_dir={folder / 'cache'}"]
    fitting = [setting for setting in settings if world.group.size % 2 == 0 or not re.match("parallel.*=2", setting)]
    loaded = world.ranks.collect(lambda: load_continued(None, [*COMMON, *paths, *cache, *fitting], world.group.size))[0]
    trainer = run_job(run_of(loaded.job, world), loaded)
    world.comm.idle_barrier()
    lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
    return trainer, [*{line["step"]: line["loss"] for line in lines if "loss" in line}.values()]


def on_first(group, work):
    if group.rank == 0:
        work()
    group.comm.idle_barrier()


def export(folder, name, *options):
    out = folder / f"{name}-exported{len(options)}"
    assert checkpoint_command(["export", str(folder / name), str(out), "--format", "pretrained", *options]) == 0
    return out


def corpus(group, folder, kind, records, **options):
    on_first(group, lambda: (save_model(folder / "model", kind, **options), write_jsonl(folder / "a.jsonl", records)))
    return f"data.path={folder / 'a.jsonl'}", "data.test_fraction=0", *ADAMW


@pytest.mark.parametrize(("kind", "tied"), [("gpt2", True), ("llama", False), ("llama", True)])
def test_causal_lm_has_the_losses_of_trainer(group, folder, kind, tied):
    from transformers import AutoModelForCausalLM

    from hpctrain.launch.environment import without_launcher

    data = corpus(group, folder, kind, [{"text": text} for text in TEXTS], tie_word_embeddings=tied)
    command = [sys.executable, "-c", ORACLE, str(folder), json.dumps(TEXTS)]
    on_first(group, lambda: subprocess.run(command, env=without_launcher(), check=True, stdout=subprocess.DEVNULL))
    expected = json.loads((folder / "losses.json").read_text())
    for number, mesh in enumerate([*MESHES, ("parallel.domain=2",)]):
        settings = ("task.kind=causal_lm", "data.shuffle=false", "training.max_steps=6", "training.clip_norm=1")
        _, losses = train(folder, f"run{number}", *settings, *data, *mesh)
        assert losses == pytest.approx(expected, abs=1e-5, rel=0), mesh
        if group.rank == 0:
            paths = export(folder, f"run{number}"), folder / "expected"
            found, wanted = (AutoModelForCausalLM.from_pretrained(path).state_dict() for path in paths)
            torch.testing.assert_close(found, wanted, atol=1e-4, rtol=0)


@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_lora_with_dropout_is_continued_on_other_meshes_and_exported(group, folder, kind):
    from peft import AutoPeftModelForCausalLM
    from transformers import AutoModelForCausalLM

    records = [{"prompt": f"{text} ", "completion": text[:2]} for text in TEXTS]
    dropouts = dict.fromkeys(("resid_pdrop", "attn_pdrop"), 0.1) if kind == "gpt2" else {}
    settings = (
        "task.kind=causal_lm",
        "model.lora={r=4,dropout=0.1}",
        *corpus(group, folder, kind, records, **dropouts),
    )
    trainer, expected = train(folder, "whole", *settings, "training.max_steps=8")
    for number, mesh in enumerate(MESHES):
        _, losses = train(folder, "parts", *settings, f"training.max_steps={2 * number + 2}", *ALONE, *mesh)
    assert losses == pytest.approx(expected, abs=1e-5, rel=0)
    tokens = torch.arange(7, 19).view(2, 6)
    wanted = trainer.engine.module.eval()(input_ids=tokens).logits
    if group.rank == 0:
        merged = AutoModelForCausalLM.from_pretrained(export(folder, "parts"))
        adapted = AutoPeftModelForCausalLM.from_pretrained(export(folder, "parts", "--adapter"), dtype=torch.float32)
        for model in (merged, adapted):
            torch.testing.assert_close(model(tokens).logits, wanted, atol=1e-4, rtol=0)


@pytest.mark.parametrize(("kind", "lora"), [("bert", "{}"), ("bert", "{r=4}"), ("gpt2", "{r=4}")])
def test_text_classification_is_the_same_on_every_mesh(group, folder, kind, lora):
    from transformers import pipeline

    records = [{"review": text, "stars": ["few", "some", "many"][len(text) % 3]} for text in TEXTS]
    settings = ("task.kind=text_classification", "data.text=review", "data.target=stars", f"model.lora={lora}")
    settings += (*corpus(group, folder, kind, records), "data.test_fraction=0.2", "training.max_steps=4")
    trainer, expected = train(folder, "run", *settings)
    for number, mesh in enumerate(MESHES[1:]):
        assert train(folder, f"run{number}", *settings, *mesh)[1] == pytest.approx(expected, abs=1e-5, rel=0), mesh
    tokens = torch.tensor([[1, *map(VOCABULARY.index, TEXTS[0].split())]])
    wanted = trainer.engine.module.eval()(input_ids=tokens).logits.softmax(1)[0].tolist()
    if group.rank == 0:
        scores = pipeline("text-classification", str(export(folder, "run2")))(TEXTS[0], top_k=None)
        found = {score["label"]: score["score"] for score in scores}
        assert found == pytest.approx(dict(zip(["few", "many", "some"], wanted, strict=True)), abs=1e-4)


@pytest.mark.parametrize(("kind", "lora"), [("vit", "{r=2}"), ("resnet", "{}"), ("resnet", "{r=2}")])
def test_image_classification_learns_and_is_exported(group, folder, kind, lora):
    from PIL import Image
    from transformers import pipeline

    def write():
        save_model(folder / "model", kind)
        for number in range(30):
            path = folder / "images" / ["dark", "light"][number % 2] / f"{number}.{['png', 'JPG'][number % 3 == 0]}"
            path.parent.mkdir(parents=True, exist_ok=True)
            pixels = np.random.default_rng(number).integers(0, 60, (20 + number, 50 - number, 3)) + number % 2 * 190
            Image.fromarray(pixels.astype(np.uint8)).convert(["L", "RGB", "P"][number % 3]).save(path)

    on_first(group, write)
    settings = ("task.kind=image_classification", f"data.path={folder / 'images'}", f"model.lora={lora}", *ADAMW)
    _, expected = train(
        folder, "run", *settings, "training.epochs=12", "training.metrics=[f1]", "training.positive_class=dark"
    )
    final = json.loads((folder / "run" / "summary.json").read_text())["final"]
    assert final["test_accuracy"] == final["test_f1"] == 1
    for number, mesh in enumerate(MESHES[2:] if kind == "vit" else ()):
        losses = train(folder, f"run{number}", *settings, "training.max_steps=3", *mesh)[1]
        assert losses == pytest.approx(expected[:3], abs=1e-5, rel=0)
    if group.rank == 0:
        classify = pipeline("image-classification", str(export(folder, "run")))
        assert classify(str(folder / "images" / "light" / "1.png"))[0]["label"] == "light"


def images(group, folder, kind):
    from PIL import Image

    def write():
        save_model(folder / "model", kind)
        for number in range(14):
            path = folder / "images" / "ab"[number % 2] / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(np.random.default_rng(number).integers(0, 256, (30, 40, 3), np.uint8)).save(path)

    on_first(group, write)
    return (
        "task.kind=image_classification",
        f"data.path={folder / 'images'}",
        "data.augment=none",
        "data.test_fraction=0",
    )


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_images_are_decoded_once_for_the_node(group, folder, monkeypatch, workers):
    from hpctrain.pretrained import torch_image_classification as module

    def counted(path, shrink_to, **readers):
        with (folder / "read").open("a") as file:
            file.write(f"{path.name}\n")
        return read_image(path, shrink_to)

    settings = (*images(group, folder, "vit"), "data.augment=crop_flip", "data.test_fraction=0.2", "data.shrink_to=20")
    settings += ("training.batch_size=6", "training.max_steps=6", f"data.workers={workers}")
    expected = train(folder, "without", *settings, "data.decoded_copy=none")[1]
    read_image = module.read_image
    monkeypatch.setattr(module, "read_image", counted)
    assert train(folder, "with", *settings)[1] == expected
    names = (folder / "read").read_text().split()
    assert len({*names}) == 14
    # Each rank reads an example before the copy exists, and workers may meet.
    assert len(names) <= 14 + 8 * group.size


def test_synchronised_batch_norm_gives_the_steps_of_one_process(group, folder):
    settings = (*images(group, folder, "resnet"), "data.shuffle=false", "training.dtype=float64")
    settings += ("optimizer.name=sgd", "optimizer.lr=0.1", "training.batch_size=7", "training.max_steps=2")
    train(folder, "run", *settings)
    job = hpctrain.load_job(None, [*settings, f"model.pretrained={folder / 'model'}"])
    task = create_task(job)
    samples = task.datasets()[0]
    model = seeded(job.run.seed, task.model).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for rows in (range(7), range(7, 14)):
        inputs, labels = task.collate([samples[row] for row in rows])
        optimizer.zero_grad()
        model(inputs["pixel_values"].double(), labels=labels).loss.backward()
        optimizer.step()
    found = hpctrain.load_model(folder / "run").module.state_dict()
    torch.testing.assert_close(found, model.state_dict(), atol=1e-10, rtol=0)


@pytest.mark.parametrize(
    ("kind", "setting"),
    [("resnet", "freeze_backbone=true"), ("vit", "freeze_backbone=true"), ("vit", "lora.r=2"), ("resnet", "lora.r=2")],
)
def test_a_frozen_backbone_takes_images_of_another_size(group, folder, kind, setting):
    from PIL import Image
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    settings = (*images(group, folder, kind), *ADAMW, "data.image_size=32", f"model.{setting}")
    train(folder, "run", *settings, "training.max_steps=1")
    train(folder, "run", *settings, "training.max_steps=2")
    if group.rank:
        return
    out = export(folder, "run")
    pixels = AutoImageProcessor.from_pretrained(out)(Image.open(folder / "images/a/0.png"), return_tensors="pt")
    assert pixels["pixel_values"].shape == (1, 3, 32, 32)
    tuned, base = (AutoModelForImageClassification.from_pretrained(path) for path in (out, folder / "model"))
    torch.testing.assert_close(tuned(**pixels).logits, hpctrain.load_model(folder / "run").outputs({**pixels}).logits)
    options = {"interpolate_pos_encoding": True} if kind == "vit" else {}
    features = tuned.base_model(**pixels)[0], base.base_model(**pixels, **options)[0]
    assert torch.allclose(*features, atol=1e-6) == ("freeze" in setting)


def test_a_size_of_images_that_does_not_fit_the_model_is_refused(group, folder):
    with pytest.raises(SettingsError, match=r"multiple of .* 8"):
        train(folder, "run", *images(group, folder, "vit"), "data.image_size=20")


@pytest.mark.mpi(min_size=2)
def test_a_tokenizer_that_was_saved_with_padding_gives_all_ranks_one_cache(group, folder):
    def save_with_padding():
        path = str(save_model(folder / "model", "bert") / "tokenizer.json")
        tokenizer = pytest.importorskip("tokenizers").Tokenizer.from_file(path)
        tokenizer.enable_padding(length=20)
        tokenizer.save(path)
        write_jsonl(folder / "a.jsonl", [{"text": text, "label": "ab"[n % 2]} for n, text in enumerate(texts(20))])

    on_first(group, save_with_padding)
    settings = "task.kind=text_classification", f"data.path={folder / 'a.jsonl'}", "training.max_steps=2"
    assert len(train(folder, "run", *settings)[1]) == 2


def test_a_tagger_is_scored_by_entities(group, folder):
    lines = "".join(f"w{number % 5} O\nw7 B-X\nw8 I-X\nw9 O\n\n" for number in range(9))
    on_first(group, lambda: (save_model(folder / "model", "bert"), (folder / "a.txt").write_text(lines)))
    settings = ("task.kind=token_classification", *(f"data.{key}={folder / 'a.txt'}" for key in ("path", "test_path")))
    train(folder, "run", *settings, *ADAMW, "training.epochs=6", "checkpoint.keep_best=entity_f1")
    final = json.loads((folder / "run" / "summary.json").read_text())["final"]
    assert final["test_entity_f1"] == final["test_entity_recall"] == final["test_accuracy"] == 1


def test_all_ranks_refuse_bad_input_together(group, folder):
    records = [{"text": text} for text in texts(700)]
    settings = ("task.kind=causal_lm", *corpus(group, folder, "gpt2", records))
    train(folder, "run", *settings, "training.max_steps=1")
    on_first(group, lambda: write_jsonl(folder / "a.jsonl", records[::-1]))
    with pytest.raises(DataError, match="the training data have changed: tokens differ"):
        train(folder, "run", *settings, "training.max_steps=3")
    on_first(group, lambda: write_jsonl(folder / "a.jsonl", [*records[:300], {"txt": "w1"}, *records]))
    with pytest.raises(DataError, match=r'a\.jsonl, line 301 has no field "text" \(it has txt\)'):
        train(folder, "other", *settings)
    with pytest.raises(ModelError, match=r'model\.pretrained "\./no/such/model" is no folder'):
        train(folder, "other", *settings, "model.pretrained=./no/such/model")


def test_placements_are_checked_with_a_few_tokens(group, folder, monkeypatch):
    shapes, check = [], torch_placement_check.check

    def noting(module, placements, inputs, *others, **options):
        shapes.append(inputs["input_ids"].shape)
        return check(module, placements, inputs, *others, **options)

    monkeypatch.setattr(torch_placement_check, "check", noting)
    data = corpus(group, folder, "llama", [{"text": "w1 " * 30}] * 8)
    train(folder, "run", "task.kind=causal_lm", *data, "training.max_steps=1", "parallel.tensor=2")
    assert shapes == [(2, 7)] * (group.rank == 0 and group.size % 2 == 0)


@pytest.mark.mpi(min_size=2)
def test_sharded_weights_are_read_bucket_by_bucket(group, folder, monkeypatch):
    read, held, give_memory = [], [], _DeferredValues.give_memory

    def counting(self, tensors):
        give_memory(self, tensors)
        read.extend(tensors)
        held.append(sum(tensor.untyped_storage().nbytes() > 0 for tensor in read))

    data = corpus(group, folder, "llama", [{"text": text} for text in TEXTS])
    settings = ("task.kind=causal_lm", *data, "training.max_steps=1", "training.precision=bf16_mixed")
    _, expected = train(folder, "whole", *settings)
    monkeypatch.setattr(_DeferredValues, "give_memory", counting)
    _, losses = train(folder, "sharded", *settings, "parallel.shard=parameters", "comm.bucket_bytes=50000")
    assert {*held} == {1}  # each rank reads some, and holds one at a time
    assert sum(group.comm.gather_objects(len(held))) == 8
    assert losses == expected


def test_experts_that_transformers_joins_are_sharded_and_exported_as_it_would(group, folder):
    from safetensors.torch import load_file

    settings = ("task.kind=causal_lm", *corpus(group, folder, "mixtral", [{"text": text} for text in TEXTS]))
    settings += ("training.max_steps=2", "model.lora={r=2}")
    _, expected = train(folder, "whole", *settings)
    assert train(folder, "run", *settings, "parallel.shard=parameters")[1] == pytest.approx(expected, abs=1e-5, rel=0)
    if group.rank == 0:
        hpctrain.load_model(folder / "run").module.merge_and_unload().save_pretrained(folder / "expected")
        found, wanted = (load_file(path / "model.safetensors") for path in (export(folder, "run"), folder / "expected"))
        torch.testing.assert_close(found, wanted, atol=0, rtol=0)


def test_an_optimizer_that_creates_its_state_at_once(group, folder):
    data = corpus(group, folder, "gpt2", [{"text": text} for text in TEXTS])
    settings = ("task.kind=causal_lm", *data, "training.max_steps=3", "optimizer.name=adagrad")
    expected, *others = (train(folder, f"run{number}", *settings, *mesh)[1] for number, mesh in enumerate(MESHES))
    assert others == [pytest.approx(expected, abs=1e-5, rel=0)] * 3


def test_one_rank_downloads_and_the_cache_needs_no_request(group, folder, monkeypatch):
    requests, cached, commit = [], folder / "models--lab--tiny", "a" * 40
    snapshot = cached / "snapshots" / commit

    def download(name, **_):
        requests.append(name)
        (cached / "refs").mkdir(parents=True, exist_ok=True)
        (cached / "refs" / "main").write_text(commit)
        return save_model(snapshot, "gpt2")

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder))
    for downloads in (group.rank == 0, False):
        requests.clear()
        assert model_folder("lab/tiny", fit.joined_world().ranks, for_images=False) == snapshot
        assert bool(requests) == downloads
