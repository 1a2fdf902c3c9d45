"""Replacing one record moves the clipped sum by at most two norms, and changes nothing else; or the run is refused."""

from __future__ import annotations

import json
import random
import re
import shutil
import struct
from functools import partial

import numpy as np
import pytest
import torch
from support.tiny_pretrained import save_model, texts, write_jsonl
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

import hpctrain
from hpctrain.data.preparation_file import read_arrays
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.job.describe import setting_facts
from hpctrain.job.sections.data import INCLUDED_SOURCES
from hpctrain.privacy.torch_dp_sgd import DpSgd
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

slow = partial(pytest.param, marks=pytest.mark.slow)
NORM, NUMBER = 1e-3, 48  # every gradient is clipped
PRIVATE = ("run.curves=false", "run.log_every=1", "privacy.noise=1", f"privacy.clip_norm={NORM}", "privacy.test_key=a")
ONE_STEP = ("training.max_steps=1", "training.batch_size=100000")
LOSSES = nn.CrossEntropyLoss(reduction="none")


@pytest.fixture
def sums(group, monkeypatch):
    """The clipped sum of each step, in norms. The steps go on without it, so what still differs has bypassed it."""
    taken, release = [], DpSgd._release

    def take(self, clipped):
        taken.append(sum(group.comm.gather_objects(clipped.flat.numpy().copy())) / NORM)
        clipped.flat.zero_()
        return release(self, clipped)

    monkeypatch.setattr(DpSgd, "_release", take)
    return taken


def moved(sums):
    one, other = sums
    return np.linalg.norm(one - other)


def job(folder, *settings):
    world, overrides = fit.joined_world(), [*PRIVATE, *ONE_STEP, f"run.dir={folder}", *settings]
    loaded = world.ranks.collect(lambda: load_continued(None, overrides, world.group.size))[0]
    trainer = run_job(run_of(loaded.job, world), loaded)
    trainer.synchronizer.close()
    return trainer.run.summary


def published(folder):
    """The files of a run, without times, measurements of the machine, random ids, and checksums of these.

    The state of git is left out too, because somebody may edit or commit in the checkout between two runs.
    """
    varying = re.compile(
        "second|^id$|^inode$|^began$|time|written|^checksum$|^sha256$|peak|energy|flops|other_load|^nodes$|^git$"
    )

    def parsed(text):
        text = re.sub(r"\(id \w+\)", "", text)  # in the header
        return json.loads(text, object_hook=lambda table: {k: v for k, v in table.items() if not varying.search(k)})

    files = {}
    for path in folder.rglob("*"):
        if path.suffix == ".json" and path.parent.name != "logs":
            files[path] = parsed(path.read_text())
        elif path.suffix == ".jsonl":
            files[path] = [*map(parsed, path.read_text().splitlines())]
        elif path.name == "preparation.npz":
            files[path] = {name: array.tobytes() for name, array in read_arrays(path).items()}
        elif path.suffix == ".safetensors":
            files[path] = path.read_bytes()
    return files


def write_records(path, source, replaced):
    """The record with the number `replaced` has another class, length and size of values."""
    x = np.random.default_rng(0).integers(0, 50, (NUMBER, 3, 32, 32) if source == "cifar" else (NUMBER, 4, 4), np.uint8)
    y, words, wards = np.arange(NUMBER, dtype=np.uint8) % 3, texts(NUMBER), ["east", "west"] * (NUMBER // 2)
    if replaced is not None:
        x[replaced], y[replaced], words[replaced], wards[replaced] = 255, (replaced + 2) % 3, "w99 " * 60, "west"
    table = {f"x{n}": column for n, column in enumerate(x.reshape(NUMBER, -1).T)} | {"ward": wards, "label": y}
    if source == "csv":
        path.write_text("".join(",".join(map(str, row)) + "\n" for row in [table, *zip(*table.values(), strict=True)]))
    elif source == "parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.table(table), path)
    elif source == "npy":
        np.savez(path, x=x[:, None], y=y, field=x[:, None] / 2)
    elif source == "hdf5":
        import h5py

        with h5py.File(path, "w") as file:
            file.update(x=x, y=y)
    elif source == "jsonl":
        chats = [[{"role": role, "content": text[:40]} for role in ("user", "assistant")] for text in words]
        records = [{"text": words[n], "label": int(y[n]), "chat": chats[n]} for n in range(NUMBER)]
        write_jsonl(path, [{**record, "tags": [record["label"]] * len(record["text"].split())} for record in records])
    elif source == "conll":
        path.write_text("\n".join("".join(f"{word} {y[n]}\n" for word in words[n].split()) for n in range(NUMBER)))
    elif source == "text":
        path.write_text("\n".join(words))
    else:
        write_folder(path, source, x, y)


def write_folder(path, source, x, y):
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir()
    if source == "idx":
        (path / "train-images-idx3-ubyte").write_bytes(struct.pack(">4i", 0x803, *x.shape) + x.tobytes())
        (path / "train-labels-idx1-ubyte").write_bytes(struct.pack(">2i", 0x801, NUMBER) + y.tobytes())
    elif source == "cifar":
        (path / "data_batch_1.bin").write_bytes(np.column_stack([y, x.reshape(NUMBER, -1)]).tobytes())
    else:
        from PIL import Image

        for number in range(NUMBER):
            (path / f"class{y[number]}").mkdir(exist_ok=True)
            Image.fromarray(x[number]).save(path / f"class{y[number]}" / f"{number}.png")


ARRAYS = 'npy data.features=["x"] data.target=y'
JOBS = [
    'csv model.kind=mlp data.categories=["ward"] model.dropout=0.5 training.class_weights=[1,2,50]',
    'csv model.kind=mlp data.categories=["ward"] training.loss=mse training.accumulate=2',
    'parquet model.kind=mlp data.categories=["ward"] data.partition=hash training.label_smoothing=0.1',
    f"{ARRAYS} model.kind=cnn model.norm=image training.ema=0.5",
    f"{ARRAYS} model.kind=autoencoder model.noise=0.3",
    f"{ARRAYS} model.kind=gan",
    f"{ARRAYS} model.kind=rnn",
    f"{ARRAYS} model.kind=lstm",
    f"{ARRAYS} model.factory={__name__}:centring_model",
    f"{ARRAYS} model.kind=unet data.target=field",
    "hdf5 model.kind=mlp",
    "idx model.kind=cnn",
    "cifar model.kind=cnn",
    "images model.kind=cnn model.dropout=0 data.test_fraction=0",
    "jsonl task.kind=causal_lm model.pretrained=gpt2",
    "jsonl task.kind=causal_lm model.pretrained=mixtral",
    "jsonl task.kind=causal_lm model.pretrained=llama data.text=chat model.lora={r=4,dropout=0.1}",
    "text task.kind=causal_lm model.pretrained=llama data.packing=false",
    "jsonl task.kind=text_classification model.pretrained=bert",
    "jsonl task.kind=text_classification model.pretrained=gpt2",
    "jsonl task.kind=masked_lm model.pretrained=bert data.mask_fraction=0.5",
    "text task.kind=masked_lm model.pretrained=bert data.mask_fraction=0.5",
    "jsonl task.kind=seq2seq model.pretrained=t5 data.target=text",
    "jsonl task.kind=token_classification model.pretrained=bert",
    "conll task.kind=token_classification model.pretrained=bert",
    "images task.kind=image_classification model.pretrained=vit data.augment=none data.test_fraction=0",
]


def test_each_allowed_kind_of_job_is_measured(group):
    measured = {word for settings in JOBS for word in f"data.source={settings}".split()}
    without_files = {"", *INCLUDED_SOURCES, "transformer", "tree_lstm"}  # these models only read included data
    for name in ("data.source", "model.kind", "task.kind"):
        assert {f"{name}={value}" for value in {*setting_facts()[name].privacy.values} - without_files} <= measured


@pytest.mark.parametrize("settings", [JOBS[0], *map(slow, JOBS[1:])])
def test_a_record_of_a_file(group, folder, on_ranks, sums, capsys, settings):
    source, *more = settings.split()
    path, outputs = folder / ("records.npz" if source == "npy" else "records"), []
    if pretrained := re.search(r"pretrained=(\w+)", settings):
        for _ in on_ranks(1):
            save_model(folder / "model", pretrained[1])
        more += [f"model.pretrained={folder / 'model'}", *[f"data.cache_dir={folder}"] * (source != "images")]
    for replaced in (None, 0):
        for _ in on_ranks(1):
            write_records(path, source, replaced)
        group.traffic.bytes_sent = 0  # the metrics count from the start of the process
        job(
            folder / "run",
            f"data.source={source}",
            f"data.path={path}",
            *more,
            *["data.normalize=none"] * (not pretrained),
        )
        for _ in on_ranks(1):
            header = re.findall(r"^ *(?:note|data|model|privacy)\b[^%\n]*$", capsys.readouterr().out, re.MULTILINE)
            outputs.append({**published(folder / "run"), "header": header})
            shutil.rmtree(folder / "run")
    assert 0.1 < moved(sums) <= 2.001
    for name in outputs[0] if outputs else ():
        one, other = (output[name] for output in outputs)
        assert one == other, f"{name}\n{one!s:.2000}\n{other!s:.2000}"  # pytest cuts its own comparison short
    assert not outputs or outputs[0]["header"]


def table_job(folder, on_ranks, last_row, *settings):
    for _ in on_ranks(1):
        (folder / "a.csv").write_text("x,ward,label\n" + "1,east,0\n2,west,1\n" * 9 + last_row)
    table = "data.source=csv", f"data.path={folder / 'a.csv'}", 'data.categories=["ward"]', "data.normalize=none"
    return job(folder / "run", *table, "model.kind=mlp", *settings)


@pytest.mark.parametrize(
    ("row", "message"),
    [("1,east,7", 'has the class "7"'), slow("1,north,0", "ward=north"), slow("1,east,0.5", "classes or values")],
)
def test_a_record_that_changes_the_model_is_refused(group, folder, on_ranks, row, message):
    with pytest.raises(DataError, match=message):
        table_job(folder, on_ranks, row)
    assert not [*folder.glob("run/pr*")]


@pytest.mark.slow
def test_only_public_records_are_evaluated(group, folder, on_ranks):
    assert table_job(folder, on_ranks, "")["final"] == {}
    for number, setting in enumerate(["privacy.public_holdout=true", f"data.test_path={folder / 'a.csv'}"]):
        assert "test_loss" in table_job(folder, on_ranks, "", setting, f"run.dir={folder / str(number)}")["final"]
    with pytest.raises(SettingsError, match="keep_best needs exact metrics"):
        table_job(folder, on_ranks, "", "checkpoint.keep_best=loss", f"run.dir={folder / 'best'}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "message"),
    [("causal_lm", "1 records have no token"), ("text_classification", '"rare"'), ("image_classification", "split")],
)
def test_so_are_such_records_for_a_pretrained_model(group, folder, on_ranks, kind, message):
    has_images = kind == "image_classification"
    for _ in on_ranks(1):
        save_model(folder / "model", "vit" if has_images else "gpt2")
        write_records(folder / "images", "images", None)
        usual = {"prompt": "w1 ", "completion": "w2", "label": "usual"}
        write_jsonl(folder / "a.jsonl", [usual] * 9 + [{**usual, "prompt": "w1 " * 50, "label": "rare"}])
    of_texts = [f"data.path={folder / 'a.jsonl'}", "data.text=prompt", f"data.cache_dir={folder}"]
    data = [f"data.path={folder / 'images'}"] if has_images else of_texts
    with pytest.raises(DataError, match=message):
        job(folder / "run", f"task.kind={kind}", f"model.pretrained={folder / 'model'}", *data)


class Net(nn.Module):
    def __init__(self, before):
        torch.manual_seed(0)
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(16, 8), nn.ReLU(True), nn.Dropout(0.2), nn.Linear(8, 3))
        self.before = before

    def forward(self, x):
        return self.layers(self.before(x))


def centring_model(*args, **kwargs):
    return Net(centred)


def centred(x):
    return x - x.mean(0) / 2


class Remembering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(16), persistent=False)

    def forward(self, x):
        result = x - self.total
        self.total += x.sum(0)
        return result


def changing(change):
    def collate(samples):
        x, y = default_collate(samples)
        return change(x), y

    return collate


def padded(samples):
    """A sample has more positions if its class is higher, or if it is the replaced one."""
    sequences = [x.expand(9 if x[0] > 50 else y + 1, 16) for x, y in samples]
    return pad_sequence(sequences, batch_first=True), torch.tensor([y for _, y in samples])


def scaled_by_numpy(x):
    x.numpy()[...] *= 2
    return x


class Records(hpctrain.Task):
    def __init__(self, is_replaced=False, **parts):
        self.x = torch.randn(NUMBER, 16, generator=torch.Generator().manual_seed(0))
        self.y = [0] * 30 + [1] * 17 + [2]
        if is_replaced:
            self.x[20], self.y[20] = 100, 2
        self.parts = {"collate": default_collate, "inputs": torch.clone, "forward": torch.clone, "loss": LOSSES} | parts

    def model(self):
        return Net(Remembering() if self.parts["forward"] is Remembering else self.parts["forward"])

    def datasets(self):
        return [*zip(self.x, self.y, strict=True)], None

    def collate(self, samples):
        return self.parts["collate"](samples)

    def inputs(self, batch):
        return self.parts["inputs"](batch[0])

    def loss(self, outputs, batch):
        return self.parts["loss"](outputs, batch[1])


def train(way, task, folder, *settings, **options):
    if way == "task":
        hpctrain.close(hpctrain.fit(task, *PRIVATE, *ONE_STEP, f"run.dir={folder}", *settings).model)
        return
    with hpctrain.Run("loop", *PRIVATE, *settings, dir=folder) as run:
        model = task.model()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        hpctrain.distribute(model, optimizer, group=run.world)
        run.track(model=model, optimizer=optimizer)
        for batch in run.loader(task.datasets()[0], NUMBER, collate_fn=task.collate, **options):
            if way == "mean":
                run.mean(task.loss(model(task.inputs(batch)), batch)).backward()
            else:
                hpctrain.forward_backward(model, task.parts["loss"], task.inputs(batch), batch[1])
            optimizer.step()
            run.step()
    hpctrain.close(model)


WAYS = ("mean", "forward_backward", "task")
# With the ways of training that refuse them. The others need not, or compute each sample alone.
PARTS = {
    "standardised": ({"forward": lambda x: (x - x.mean(0)) / x.std(0)}, WAYS),
    "centred inputs": ({"inputs": centred}, WAYS[:2]),
    "plain": ({}, ()),
    "centred in the model": ({"forward": centred}, WAYS[:1]),
    "centred in place": ({"inputs": lambda x: x.sub_(x.mean(0) / 2)}, WAYS[:2]),
    "centred in collate": ({"collate": changing(centred)}, WAYS[:2]),
    "largest as a number": ({"inputs": lambda x: x / x.abs().max().item()}, WAYS[:2]),
    "mixup": ({"collate": changing(lambda x: x.lerp(x.roll(1, 0), random.uniform(0.2, 0.4)))}, WAYS[:2]),
    "balanced classes": ({"loss": lambda out, y: LOSSES(out, y) / y.bincount()[y]}, WAYS[:2]),
    "running statistics": ({"forward": Remembering}, WAYS),
    "padding counts": ({"collate": padded, "forward": lambda x: x.mean(1)}, WAYS[:2]),
    "padding is masked": ({"collate": padded, "forward": lambda x: x.sum(1) / x.ne(0).sum(1)}, ()),
    "sorted": ({"collate": lambda samples: default_collate(sorted(samples, key=lambda one: one[1] != 1))}, ()),
    "noise": ({"collate": changing(lambda x: x + torch.rand_like(x)), "inputs": lambda x: x + torch.rand_like(x)}, ()),
    "through NumPy": ({"inputs": scaled_by_numpy}, ()),
}


@pytest.mark.filterwarnings("ignore:std..", "ignore:several ranks")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", ["standardised", *map(slow, [*PARTS][1:])])
def test_a_record_of_a_task_or_a_loop(group, folder, sums, name, way):
    parts, refusing = PARTS[name]
    if way in refusing:
        with pytest.raises(ModelError, match=r"the loss of a sample (depends|must not depend) on|loss_fn returned"):
            train(way, Records(**parts), folder)
        assert name == "balanced classes" or not (folder / "privacy.key").exists()  # that is refused after the noise
        return
    for is_replaced in (False, True):
        train(way, Records(is_replaced, **parts), folder / str(is_replaced))
    assert 0.1 < moved(sums) <= 2.001


@pytest.mark.parametrize("way", [slow("mean"), "task"])
def test_all_random_numbers_of_a_step_come_from_the_secret(group, folder, way):
    def drawn(name, key):
        last = {}

        def draw(place, x):
            last[place] = random.random(), np.random.rand(), torch.rand(()).item()
            return x

        parts = {place: partial(draw, place) for place in ("inputs", "forward")}
        task = Records(**parts, collate=changing(partial(draw, "collate")))
        train(way, task, folder / name, f"privacy.test_key={key}")
        return np.array([*last.values()])

    first = drawn("first", "a")
    assert (drawn("same", "a") == first).all()
    assert (drawn("other", "b") != first).all()


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_checks_do_not_repeat_changes_in_place(group, folder, sums, way):
    for change in (torch.Tensor.add, torch.Tensor.add_):
        shift = partial(change, other=1)
        train(way, Records(inputs=shift, forward=shift), folder / change.__name__)
    assert moved(sums) == 0


@pytest.mark.slow
def test_a_loader_with_workers_is_checked(group, folder):
    workers = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
    with pytest.raises(ModelError, match="depends on other samples"):
        train("mean", Records(collate=changing(centred)), folder, **workers)
