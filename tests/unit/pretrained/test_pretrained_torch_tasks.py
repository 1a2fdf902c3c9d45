"""The tasks of pretrained models in one process: their samples, weights and losses equal those of transformers."""

from __future__ import annotations

import json
import pickle
import shutil

import numpy as np
import pytest
import torch
from support.tiny_pretrained import TEMPLATE, VOCABULARY, save_model, texts, write_jsonl

from hpctrain import encrypt, load_job
from hpctrain.errors import DataError, InputError, SettingsError
from hpctrain.job.record import JobRecord
from hpctrain.launch.user_key import keyring_of
from hpctrain.pretrained.hub import _lack, has_transformers_4
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.security.cipher import MAGIC
from hpctrain.torch_support.tracing.torch_deferred_init import materialize
from hpctrain.train.tasks.find_task import create_task

MARKING = TEMPLATE.replace("> {{", "> {{ 'w9' if loop.last and m.role != 'user' }} {{").replace(" <end>", "<end>")
CHAT = [{"role": ["user", "assistant"][number % 2], "content": f"w{number}"} for number in range(4)]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    return {kind: save_model(folder / kind, kind) for kind in ("gpt2", "llama", "mixtral", "bert", "vit")}


@pytest.fixture
def task_of(models, tmp_path):
    def create(model, records, *settings, kind="causal_lm"):
        data = f"data.path={write_jsonl(tmp_path / 'a.jsonl', records)}", f"data.cache_dir={tmp_path / 'cache'}"
        given = (f"task.kind={kind}", f"model.pretrained={models.get(model, model)}", "data.test_fraction=0")
        return create_task(load_job(None, [*given, *data, *settings]))

    return create


@pytest.mark.parametrize(("settings", "pattern"), [((), "private-*/tokens-*"), (["run.private=false"], "tokens-*")])
def test_the_tokens_of_a_private_text_are_private(task_of, tmp_path, settings, pattern):
    tmp_path.chmod(0o700)
    task_of("gpt2", [{"text": "w1 w2 w3"}], "data.packing=false", *settings).datasets()
    (entry,) = (tmp_path / "cache").glob(pattern)
    assert bool(settings) or entry.parent.stat().st_mode & 0o077 == 0


def shown(task):
    """Each sample; tokens that are not predicted are in brackets."""
    rows = [row.tolist() for row in task.datasets()[0]]
    return [" ".join(VOCABULARY[token] if token >= 0 else f"({VOCABULARY[~token]})" for token in row) for row in rows]


@pytest.mark.parametrize(
    ("records", "settings", "expected"),
    [
        ([{"text": "w1 w2"}, {"text": "w3"}], (), ["<s> w1 w2 </s>", "<s> w3 </s>"]),
        ([{"a": "w1 w2"}, {"a": "w3"}], ("data.text=a", "data.max_tokens=3"), ["<s> w1 w2", "<s> w3 </s>"]),
        (
            [{"text": "w1 w2"}, {"text": "w3"}],
            ("data.packing=true", "data.max_tokens=5"),
            ["<s> w1 w2 </s> <s>", "w3 </s>"],
        ),
        (
            [{"prompt": "w1 ", "completion": "w2"}, {"prompt": "w1 w2 w3 w4 ", "completion": "w5"}],
            ("data.max_tokens=4",),
            ["(<s>) (w1) w2 </s>"],
        ),
        (
            [{"messages": CHAT}],
            (),
            ["(<user>) (w0) (<end>) (<assistant>) w1 <end> (<user>) (w2) (<end>) (<assistant>) w3 <end>"],
        ),
        (  # a template that marks its last message
            [{"messages": CHAT}],
            (f"data.chat_template={json.dumps(MARKING)}",),
            ["(<user>) (w0) (<end>) (<assistant>) w1 <end> (<user>) (w2) (<end>) (<assistant>) w9 w3 <end>"],
        ),
    ],
)
def test_samples_of_a_language_model(task_of, records, settings, expected):
    assert shown(task_of("llama", records, *settings)) == expected


@pytest.mark.parametrize("kind", ["gpt2", "llama", "mixtral"])
def test_weights_are_read_on_request_and_give_the_loss_of_transformers(task_of, models, kind):
    from transformers import AutoModelForCausalLM

    task = task_of(kind, [{"prompt": f"{text} ", "completion": text} for text in texts(5)])
    model = task.deferred_model()
    large = [weights for weights in model.parameters() if weights.numel() > 2**14]
    materialize(large[:1])
    assert [weights.is_meta for weights in large] == [False] + [True] * (len(large) - 1)
    materialize(model.parameters())
    reference = AutoModelForCausalLM.from_pretrained(models[kind], dtype=torch.float32)
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), atol=0, rtol=0)

    rows = [*task.datasets()[0]]
    batch = task.collate(rows)
    loss = task.loss(model(**task.inputs(batch)), batch).sum() / task.weights(batch).sum()
    padded = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=-1)
    expected = reference(padded.where(padded >= 0, ~padded), labels=padded.where(padded >= 0, -100)).loss
    found, wanted = (torch.autograd.grad(x, [*of.parameters()]) for x, of in ((loss, model), (expected, reference)))
    torch.testing.assert_close((loss, found), (expected, wanted))


def test_rotary_positions_of_transformers_5_are_used_or_refused(task_of, models, tmp_path):
    file = shutil.copytree(models["llama"], tmp_path / "model") / "config.json"
    rotary = {"rope_type": "default", "rope_theta": 16.0}
    file.write_text(json.dumps({**json.loads(file.read_text()), "rope_parameters": rotary}))
    if has_transformers_4():
        with pytest.raises(InputError, match="rope_parameters, which transformers 4 ignores"):
            task_of(file.parent, [{"text": "w1"}])
    else:
        model = task_of(file.parent, [{"text": "w1"}]).model()
        assert model.model.rotary_emb.inv_freq.tolist() == [1, 0.5, 0.25, 0.125]


def test_classes_of_texts_and_what_lora_trains(task_of):
    records = [{"text": "w1 w2 w3", "label": 10}, {"text": "w4", "label": 9.0}]
    task = task_of("bert", records, 'model.lora={r=2,targets=["query"]}', kind="text_classification")
    inputs, classes = task.collate([*task.datasets()[0]])
    assert (classes.tolist(), inputs["attention_mask"].sum(1).tolist()) == ([1, 0], [4, 2])
    model = task.model()
    trained = {name.split(".")[-4] for name, weights in model.named_parameters() if weights.requires_grad}
    assert (trained, model.config.id2label) == ({"query", "dense", "classifier"}, {0: "9", 1: "10"})


@pytest.mark.parametrize(
    ("kind", "model", "path"),
    [("causal_lm", "gpt2", "a.jsonl"), ("text_classification", "bert", "a.jsonl"), ("image_classification", "vit", "")],
)
def test_encrypted_data_give_the_same_samples_and_no_plain_cache(models, tmp_path, monkeypatch, kind, model, path):
    from PIL import Image

    monkeypatch.setenv("HPCTRAIN_KEY", "1" * 64)
    for color in ("red", "blue"):
        (tmp_path / "plain" / color).mkdir(parents=True)
        Image.new("RGB", (9, 9), color).save(tmp_path / "plain" / color / "1.png")
    write_jsonl(tmp_path / "plain/a.jsonl", [{"text": text, "label": len(text) % 3} for text in texts(260)])
    assert encrypt.main([str(tmp_path / "plain"), str(tmp_path / "secret")]) == 0

    def samples(folder, cache, *more):
        given = f"task.kind={kind}", f"model.pretrained={models[model]}", f"data.path={tmp_path / folder / path}"
        job = load_job(
            None,
            [
                *given,
                f"data.cache_dir={tmp_path / cache}" if path else "data.augment=none",
                "data.test_fraction=0",
                *more,
            ],
        )
        with keyring_of(job.checkpoint).in_use():
            train, _ = create_task(job).datasets()
        in_worker = pickle.loads(pickle.dumps(train))
        return [in_worker[number] for number in (0, 1, len(train) - 1)]

    expected = samples("plain", "open")
    torch.testing.assert_close(samples("secret", "cache/data"), expected, rtol=0, atol=0)
    torch.testing.assert_close(samples("plain", "cache/run", "checkpoint.encryption=true"), expected, rtol=0, atol=0)
    assert [file.read_bytes()[: len(MAGIC)] for file in tmp_path.glob("cache/**/*.*")] == [MAGIC] * (10 if path else 0)


def test_images_of_any_mode_are_upright_rgb(models, tmp_path):
    from PIL import Image

    upright = Image.fromarray(np.repeat(np.arange(0, 240, 8, dtype=np.uint8)[:, None], 20, 1))
    exif = Image.Exif()
    exif[0x0112] = 6
    for name in "ab":
        (tmp_path / name).mkdir()
    for mode in ("L", "P", "RGBA"):
        upright.convert(mode).save(tmp_path / "a" / f"{mode}.png")
    Image.fromarray(np.asarray(upright).astype(np.uint16) * 257).save(tmp_path / "b" / "deep.png")
    upright.transpose(Image.Transpose.ROTATE_90).save(tmp_path / "b" / "turned.PNG", exif=exif)
    (tmp_path / "b" / "z.jpg").write_text("no image")
    settings = ["task.kind=image_classification", f"model.pretrained={models['vit']}", f"data.path={tmp_path}"]
    task = create_task(load_job(None, [*settings, "data.augment=none", "data.test_fraction=0"]))
    images, _ = task.datasets()
    expected = task.preprocessor(upright.convert("RGB"), return_tensors="pt")["pixel_values"][0]
    for number in range(5):
        torch.testing.assert_close(images[number], ({"pixel_values": expected}, int(number > 2)))
    assert task.model().classifier.out_features == 2
    assert task.name_sample(images, 3) == f"{tmp_path}/b/deep.png"
    with pytest.raises(DataError, match=r"z\.jpg cannot be read: cannot identify image"):
        images[5]


@pytest.mark.parametrize(
    ("model", "records", "settings", "message"),
    [
        ("gpt2", [{"text": "w1"}, {"body": "w1"}], (), r'a\.jsonl, line 2 has no field "text" \(it has body\)'),
        ("gpt2", [{"text": 3}], (), 'line 1: "text" is 3, but must be a text'),
        ("gpt2", [], (), r"a\.jsonl is empty"),
        ("gpt2", [{"messages": CHAT}], (), "the tokenizer has no chat template"),
        ("llama", [{"messages": CHAT[:1]}], (), 'line 1 has no message with the role "assistant"'),
        ("gpt2", [{"text": "w1"}], ("data.max_tokens=33",), "takes at most 32"),
        ("gpt2", [{"text": "w1"}], ('model.lora={targets=["q_proj"]}',), "are c_attn, c_fc, c_proj"),
        ("gpt2", [{"text": "w1"}], ("model.options.n_layer=3",), r"no fitting weights for transformer\.h\.2"),
        ("gpt2", [{"text": "w1"}], ("model.options.layers=3",), "not in the config"),
        ("bert", [{"text": "w1"}], (), "sees the tokens that causal_lm is to predict"),
        ("vit", [{"text": "w1"}], (), "has no tokenizer"),
        ("./a/b/c", [{"text": "w1"}], (), r'"\./a/b/c" is no folder'),
    ],
)
def test_refusals(task_of, model, records, settings, message):
    def start():
        task = task_of(model, records, *settings)
        return task.datasets(), task.model()

    with pytest.raises(InputError, match=message):
        start()


def test_neither_pickles_nor_code_of_a_model_are_loaded(task_of, models, tmp_path):
    folder = shutil.copytree(models["gpt2"], tmp_path / "model")
    (folder / "config.json").write_text(json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}))
    with pytest.raises(InputError, match="needs its own code, which is not run"):
        task_of(folder, [])
    (folder / "model.safetensors").rename(folder / "pytorch_model.bin")
    with pytest.raises(InputError, match=r"pickled weights \(\.bin\) are not read"):
        task_of(folder, [])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("model.pretrained=a", "model.pretrained only works with task.kind="),
        ("task.kind=causal_lm data.source=stdlib", "model.pretrained is not set"),
        ("task.kind=causal_lm model.pretrained=a", "data.path is not set"),
        ("task.kind=image_classification model.pretrained=a data.source=stdlib", "reads images"),
        ("task.kind=causal_lm model.pretrained=a data.source=stdlib model.lora.rank=3", 'no entry "rank"'),
        ("task.kind=causal_lm model.pretrained=a data.source=stdlib model.lora.r=0", "must be a whole number"),
        ("task.kind=causal_lm model.pretrained=a data.source=stdlib data.context=9", "data.context has no effect"),
    ],
)
def test_wrong_settings(settings, message):
    with pytest.raises(SettingsError, match=message):
        load_job(None, settings.split())


def test_defaults_suit_a_trained_model(tmp_path):
    (path := tmp_path / "a.parquet").touch()
    settings = ["task.kind=causal_lm", "model.pretrained=a", f"data.path={path}"]
    job = load_job(None, settings)
    assert (job.data.source, job.optimizer.name, job.optimizer.lr, job.training.batch_size) == (
        "parquet",
        "adamw",
        5e-5,
        8,
    )
    assert load_job(None, [*settings, "optimizer.lr=0.1", "training.batch_per_rank=2"]).optimizer.lr == 0.1


def test_a_name_on_the_hub_is_not_taken_for_a_folder_of_the_run(tmp_path):
    (folder := tmp_path / "runs" / "gpt2").mkdir(parents=True)
    for name in ("gpt2", "openai-community/gpt2"):
        record = JobRecord(folder / "job.json", {"model.pretrained": name})
        assert with_present_paths(record).settings["model.pretrained"] == name


@pytest.mark.parametrize("held_out", ["tests", "tests/c.jsonl"])
def test_test_data_inside_the_folder_are_not_trained_on(task_of, tmp_path, held_out):
    (tmp_path / "texts" / "tests").mkdir(parents=True)
    for number, name in enumerate(["a", "b", "tests/c"]):
        write_jsonl(tmp_path / "texts" / f"{name}.jsonl", [{"text": f"w{number}"}])
    paths = f"data.path={tmp_path / 'texts'}", f"data.test_path={tmp_path / 'texts' / held_out}"
    task = task_of("llama", [], *paths, "data.test_fraction=0.2")
    assert shown(task) == ["<s> w0 </s>", "<s> w1 </s>"]
    assert task.report[0].endswith("are read as one corpus: a.jsonl, b.jsonl")


def test_a_whole_number_with_a_point_is_the_same_class(task_of, tmp_path):
    (tmp_path / "a.csv").write_text("text,label\nw1,10.0\nw2,9\nw3,9.00\n")
    task = task_of("bert", [], f"data.path={tmp_path / 'a.csv'}", kind="text_classification")
    assert [label for _, label in task.datasets()[0]] == [1, 0, 0]


def test_no_kernels_are_taken_from_the_hub(task_of):
    assert not task_of("llama", [{"text": "w1"}]).model().use_kernels


def test_a_large_corpus_is_split_without_a_list_of_its_samples(task_of, monkeypatch):
    monkeypatch.setattr("hpctrain.data.order.MOST_SORTED", 4)
    train, test = task_of("llama", [{"text": f"w{n}"} for n in range(10)], "data.test_fraction=0.3").datasets()
    assert (len(train), len(test), isinstance(train.indices, np.ndarray)) == (7, 3, False)
    assert sorted(VOCABULARY[row[1]] for row in (*train, *test)) == [f"w{n}" for n in range(10)]


def test_a_model_of_timm_is_refused_by_name(tmp_path):
    (tmp_path / "config.json").write_text('{"architecture": "resnet18", "pretrained_cfg": {}}')
    assert "is a model of timm" in _lack(tmp_path, for_images=True, with_weights=True)
