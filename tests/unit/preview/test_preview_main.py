"""`hpctrain preview` for built-in jobs, tasks and pretrained models, and the splits that it shows for the latter."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
from support import threads_world
from support.tiny_pretrained import save_model, write_jsonl

from hpctrain import key, load_job
from hpctrain.collectives.group import Group
from hpctrain.preview.__main__ import main
from hpctrain.preview.content import preview_of
from hpctrain.train.tasks.find_task import create_task

TASK = """
import hpctrain, torch
class Noise:
    def __len__(self): return 5
    def __getitem__(self, index): return {"field": torch.randn(2, 6, 6).bfloat16(), "name": "a"}
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self): return (Noise()[index] for index in range(5))
class Fields(hpctrain.Task):
    def datasets(self): return Noise(), None
class Streamed(hpctrain.Task):
    def datasets(self): return Stream(), None
"""


@pytest.fixture
def preview(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(settings, code=0):
        exit_code = main(settings.split())
        text = re.sub(r" +", " ", "".join(capsys.readouterr()))
        assert exit_code == code, text
        assert not Path("runs").exists()
        return text

    return run


def test_a_table(preview):
    Path("a.csv").write_text("id,[b]\x1b,label\n" + "".join(f"{n},{n % 3},{'ab'[n < 10]}\n" for n in range(100)))
    text = preview("data.source=csv data.path=a.csv model.kind=mlp data.ignore=[id] data.split=stratified")
    assert "inputs [b]\\x1b\n target label\n not used id\n" in text
    assert "a 72 90.0% 18 90.0%\n b 8 10.0% 2 10.0%" in text
    assert "no such file" in preview("data.source=csv data.path=b.csv", code=2)


def test_fields_are_named_and_masked(preview):
    u = np.arange(10 * 4 * 6.0).reshape(10, 4, 6)
    u[:, 0, 0] = np.nan
    np.savez("a.npz", u=u, wind=np.ones((10, 2, 4, 6)), hour=np.arange(10.0), y=u)
    job = load_job(None, ["data.source=npy", "data.path=a.npz", "data.missing=impute", "data.test_fraction=0"])
    ((view,),) = preview_of(job).draws
    assert [text.partition(":")[0] for heading, text in view.parts if heading == "given"] == ["hour", "u", "wind"]
    assert [field.name for field in view.maps] == ["u", "wind[0]", "target y", "wind[1]"]
    np.testing.assert_array_equal([view.maps[0].values, view.maps[2].values], u[[0, 0]])

    np.savez("images.npz", x=np.ones((10, 3, 4, 6), np.uint8), y=np.ones((10, 4, 6)))
    assert not preview_of(load_job(None, ["data.source=npy", "data.path=images.npz"])).draws[0][0].maps


@pytest.mark.slow
def test_the_sheet_is_private_and_replaces_no_other_file(preview):
    preview("")
    preview("run.private=true")
    assert Path("preview.png").stat().st_mode & 0o777 == 0o600
    Path("mine.png").write_text("mine")
    assert "not from an earlier preview" in preview("--out mine.png", code=2)
    assert Path("mine.png").read_text() == "mine"
    assert "cannot be written" in preview("--out missing/a.png", code=2)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Fields", "Streamed"])
def test_a_task(preview, monkeypatch, tmp_path, name):
    Path("previewed.py").write_text(TASK)
    monkeypatch.syspath_prepend(tmp_path)
    assert "batch['field'] bfloat16 [1, 2, 6, 6]" in preview(f"task.factory=previewed:{name}")
    assert Path("preview.png").exists()


@pytest.mark.slow
def test_an_encrypted_run_has_a_sheet_only_on_request(preview):
    assert key.main(["new", "run.key"]) == 0
    assert "would not be encrypted" in preview("checkpoint.key_file=run.key")
    assert not Path("preview.png").exists()
    preview("checkpoint.key_file=run.key --out a.png")
    assert Path("a.png").stat().st_mode & 0o777 == 0o600
    save_model(Path("model"), "bert")
    write_jsonl(Path("a.jsonl"), [{"text": "w1", "label": "ab"[n < 10]} for n in range(50)])
    job = "task.kind=text_classification model.pretrained=model data.path=a.jsonl data.cache_dir=cache"
    assert "a 32 80.0% 8 80.0%" in preview(f"{job} data.split=stratified checkpoint.key_file=run.key")


@pytest.mark.slow
def test_a_chat(preview):
    save_model(Path("model"), "llama")
    chat = [{"role": "user", "content": "w1"}, {"role": "assistant", "content": "w2"}]
    write_jsonl(Path("a.jsonl"), [{"messages": chat, "system": "w3", "source": "w4"}] * 5)
    text = preview("task.kind=causal_lm model.pretrained=model data.path=a.jsonl data.cache_dir=cache")
    assert "not used source" in text
    assert 'given "<unk> w3 <end> <user> w1 <end> <assistant>"\n learned " w2 <end>"' in text


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["causal_lm", "text_classification"])
def test_records_are_split_by_a_field_on_any_ranks(preview, kind):
    save_model(Path("model"), "llama")
    # Prompts that fill a sample leave nothing to predict, so causal_lm drops them.
    records = [{"a": f"w{n % 11} " * (1 if n % 7 else 40), "b": f"w{int(n < 60)}", "by": n % 11} for n in range(600)]
    write_jsonl(Path("a.jsonl"), records)
    job = f"task.kind={kind} model.pretrained=model data.path=a.jsonl data.cache_dir=cache data.text=a data.target=b"
    assert 'has no field "x"' in preview(f"{job} data.split=group data.split_column=x", code=2)
    if kind == "text_classification":
        assert '"w0" has 90.0%' in preview(f"{job} data.split=stratified")

    def first_words(comm):
        settings = load_job(None, f"{job} data.split=time data.split_column=by".split())
        task = create_task(settings, Group(comm))
        views = ([*map(task.describe_sample, side)] for side in task.datasets())
        return [{int(re.search(r"w(\d+)", view.parts[0][1])[1]) for view in side} for side in views]

    for size in (1, 2):
        assert threads_world.run(size, first_words) == [[{*range(9)}, {9, 10}]] * size


@pytest.mark.slow
def test_augmented_images(preview):
    from PIL import Image

    save_model(Path("model"), "vit")
    pixels = np.random.default_rng(0).integers(40, 200, (16, 16, 3), np.uint8)
    for folder in (Path("pets", side, name) for side in ("train", "val", "test") for name in ("cat", "dog")):
        folder.mkdir(parents=True)
        for number in range(5):
            Image.fromarray(pixels).save(folder / f"{number}.png")
    job = "task.kind=image_classification model.pretrained=model data.path=pets"
    assert "hpctrain evaluate RUN --data pets/test" in preview(job)
    assert "held out already" in preview(f"{job} data.split=stratified", code=2)
    assert "cat 4 50.0% 1 50.0%" in preview(f"{job}/train data.split=stratified")
    augmented = preview_of(load_job(None, [*job.split(), "data.augment=crop_flip"]))
    assert len({view.image.tobytes() for view in augmented.draws[0]}) == 3
    plain = preview_of(load_job(None, job.split())).draws[0][0].image
    np.testing.assert_array_equal((plain * 255).round().transpose(1, 2, 0), pixels)
