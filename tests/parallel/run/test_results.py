"""`evaluate` and `predict` give what one process computes with the same weights, and leave the run alone."""

import json
import shutil
import signal
import sys
from types import ModuleType

import numpy as np
import pytest
import torch
from support import tiny_pretrained as tiny
from support.result_tasks import Centred, Mirrored, Named, WithExtraState, command, points

import hpctrain
from hpctrain.inference import predictor
from hpctrain.inference.folder import PredictionFolder
from hpctrain.inference.restored_run import RestoredRun
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of


def train(world, folder, task, *settings):
    """Returns the words for the run and its new data."""
    hpctrain.fit(task, f"run.dir={folder / 'run'}", "run.curves=false", "training.epochs=2", *settings)
    world.ranks.once(lambda: np.save(folder / "new.npy", points(23, 5)[0]))
    return folder / "run", "--data", folder / "new.npy", "--batch-size=3"


def read(folder):
    from pyarrow.parquet import read_table

    return read_table(folder).to_pydict()


def expected(run, **options):
    inputs = torch.from_numpy(points(23, 5)[0] - points(64, 0)[0].mean(0))
    return hpctrain.load_model(run, **options).outputs(inputs)


def files_of(folder):
    """These processes have also trained, so they still have their flight records there."""
    return {file: file.stat().st_mtime_ns for file in folder.rglob("*") if file.suffix != ".flight"}


def mesh_for(name, world):
    return [f"parallel.{name}"] if name and (world.group.size % 2 == 0 or "=2" not in name) else []


@pytest.mark.parametrize("mesh", ["", "shard=parameters", "tensor=2", "pipeline=2"])
@pytest.mark.slow
def test_scores_and_predictions_are_those_of_one_process(world, folder, mesh):
    words = [*train(world, folder, Centred(), "training.ema=0.5"), *mesh_for(mesh, world)]
    before = files_of(folder / "run")
    assert command(world, "predict", *words, "--out", folder / "out", "--keep=id") == 0
    outputs, table = expected(folder / "run"), read(folder / "out")
    assert table["index"] == [*range(23)] == [*map(int, table["id"])]
    np.testing.assert_allclose(table["prediction"], outputs, atol=1e-6)

    assert command(world, "evaluate", *words, "--no-ema", "--out", folder / "scores.json") == 0
    scores = json.loads((folder / "scores.json").read_text())
    loss = torch.nn.functional.cross_entropy(expected(folder / "run", ema=False), torch.from_numpy(points(23, 5)[1]))
    assert (scores["loss"], scores["samples"]) == (pytest.approx(loss.item()), 23)
    assert files_of(folder / "run") == before


def test_stopped_predictions_go_on_with_their_weights_on_other_ranks(world, folder, on_ranks, monkeypatch):
    words = [*train(world, folder, Centred(), "run.private=true"), "--out", folder / "out"]
    outputs, write = expected(folder / "run"), PredictionFolder.write
    with monkeypatch.context() as patch:
        patch.setattr(PredictionFolder, "write", lambda *given: [write(*given), signal.raise_signal(signal.SIGUSR1)])
        assert command(world, "predict", *words) == 75
    assert not (folder / "out/_SUCCESS").exists()
    if world.group.size > 1:  # as if a kill had left a gap
        world.ranks.once(lambda: (first := min(folder.glob("out/part*"))).rename(first.with_name(".part-0.1.partial")))
    train(world, folder, Centred(), "training.epochs=3", "run.resume=auto")

    monkeypatch.setattr(predictor, "_MOST_ROWS", 4)
    for fewer in on_ranks(max(world.group.size - 1, 1)):
        assert command(fewer, "predict", *words, "--batch-size=2") == 0
    table = read(folder / "out")
    assert table["index"] == [*range(23)]
    np.testing.assert_allclose(table["prediction"], outputs, atol=1e-6)
    assert not any(file.stat().st_mode & 0o077 or file.suffix == ".partial" for file in folder.glob("out/*"))
    with pytest.raises(hpctrain.InputError, match=r"other weights \(step 2 "):
        command(world, "predict", *words)

    assert command(world, "evaluate", folder / "run", "--out", folder / "scores.json") == 0
    reported = json.loads((folder / "run/summary.json").read_text())["final"]["test_loss"]
    assert json.loads((folder / "scores.json").read_text())["loss"] == pytest.approx(reported)


def test_predictions_of_edited_code_are_not_kept(world, folder, monkeypatch):
    words = [*train(world, folder, Centred()), "--out", folder / "out"]
    monkeypatch.setitem(sys.modules, "transforms", ModuleType("transforms"))

    def predict(source, file):
        world.ranks.once(lambda: (folder / file).write_text(source))
        sys.modules["transforms"].__file__ = str(folder / file)
        return command(world, "predict", *words)

    assert predict("SCALE = 1", "transforms.py") == predict("SCALE = 1  # a comment", "moved.py") == 0
    with pytest.raises(hpctrain.InputError, match=r"made with other code \(transforms\.py as it was then"):
        predict("SCALE = 2", "transforms.py")


@pytest.mark.slow
def test_refusals_lose_nothing(world, folder):
    words = [*train(world, folder, Centred(fold=3)), "--out", folder / "out"]
    with pytest.raises(hpctrain.InputError, match=r"add task\.options\.fold=3"):
        command(world, "predict", *words)
    words.append("task.options.fold=3")
    command(world, "predict", *words)
    world.ranks.once(lambda: np.save(folder / "other.npy", points(23, 6)[0]))
    before = files_of(folder)
    for name, more, message in [
        ("predict", ["--data", folder / "other.npy"], "made with other data"),
        ("predict", ["--keep=id"], "made with other options"),
        ("predict", ["--keep=age"], '--keep has "age"'),
        ("predict", ["--out", folder / "run"], "is not empty"),
        ("predict", ["--checkpoint=7"], "no checkpoint of step 7; it has 2"),
        ("predict", ["--checkpoint=best"], "is marked as the best"),
        ("predict", ["--max-new-tokens=3"], "generates text"),
        ("predict", ["--data", folder / "gone.npy"], "gone.npy cannot be read"),
        ("evaluate", ["--out", folder / "new.npy"], "already exists"),
    ]:
        with pytest.raises(hpctrain.InputError, match=message):
            command(world, name, *words, *more)
    assert files_of(folder) == before


@pytest.mark.slow
def test_a_checkpoint_may_be_pruned_while_the_data_are_opened(world, folder, monkeypatch):
    words = train(world, folder, WithExtraState(), "training.ema=0.5")
    outputs, divide = expected(folder / "run"), RestoredRun.divide

    def prune_first(run, data):
        world.ranks.once(lambda: shutil.rmtree(folder / "run/checkpoints"))
        return divide(run, data)

    monkeypatch.setattr(RestoredRun, "divide", prune_first)
    command(world, "predict", *words, "--out", folder / "out")
    np.testing.assert_allclose(read(folder / "out")["prediction"], outputs, atol=1e-5)


@pytest.mark.slow
def test_a_task_may_call_the_model_itself(world, folder):
    words = train(world, folder, Mirrored())
    command(world, "predict", *words, "--out", folder / "out", *mesh_for("tensor=2", world))
    trained, table = hpctrain.load_model(folder / "run"), read(folder / "out")
    trained.task.datasets()
    np.testing.assert_allclose(table["prediction"], trained.predict(trained.task.read_data(words[2])), atol=1e-6)
    assert table["name"][22] == "022"


@pytest.mark.slow
def test_a_task_that_names_its_classes_predicts_labels(world, folder):
    command(world, "predict", *train(world, folder, Named()), "--out", folder / "out")
    table, logits = read(folder / "out"), expected(folder / "run")
    assert table["prediction"] == ["abc"[number] for number in logits.argmax(1)]
    np.testing.assert_allclose(table["probability_c"], logits.softmax(1)[:, 2], atol=1e-6)
    with pytest.raises(hpctrain.InputError, match="validation data differ"):
        command(world, "evaluate", folder / "run", "task.options.fold=1")


@pytest.mark.slow
@pytest.mark.parametrize("mesh", ["", "tensor=2", "pipeline=2", "domain=2", "shard=parameters"])
def test_a_built_in_model_on_another_mesh(world, folder, mesh):
    images = np.random.default_rng(0).normal(size=(37, 1, 8, 8)).astype(np.float32)
    world.ranks.once(lambda: np.savez(folder / "data.npz", x=images, y=np.arange(37) % 4))
    data = "data.source=npy", f"data.path={folder / 'data.npz'}", f"data.test_path={folder / 'data.npz'}"
    settings = [*data, f"run.dir={folder / 'run'}", "run.curves=false", "training.epochs=2"]
    loaded = world.ranks.once(lambda: load_continued(None, settings))
    final = run_job(run_of(loaded.job, world), loaded).final
    words = folder / "run", "--data", folder / "data.npz", "--batch-size=4", *mesh_for(mesh, world)
    command(world, "predict", *words, "--out", folder / "out")
    logits = torch.from_numpy(hpctrain.load_model(folder / "run").outputs(images))
    np.testing.assert_allclose(read(folder / "out")["probability_3"], logits.softmax(1)[:, 3], atol=1e-5)
    command(world, "evaluate", *words, "--out", folder / "scores.json")
    scores = json.loads((folder / "scores.json").read_text())
    assert (scores["loss"], np.sum(scores["confusion_matrix"])) == (pytest.approx(final["test_loss"], rel=1e-5), 37)


def tune(world, folder, kind, model, data, *settings):
    world.ranks.once(lambda: tiny.save_model(folder / "model", model))
    settings += (f"task.kind={kind}", f"model.pretrained={folder / 'model'}", f"data.path={data}")
    settings += (f"run.dir={folder / 'run'}", "run.curves=false", "training.max_steps=3", "optimizer.lr=0.003")
    if kind != "image_classification":
        settings += (f"data.cache_dir={folder / 'cache'}",)
    loaded = world.ranks.once(lambda: load_continued(None, [*settings, f"data.test_path={data}"]))
    run = run_of(loaded.job, world)
    run_job(run, loaded)
    command(world, "evaluate", run.dir, "--data", data, "--out", folder / "scores.json")
    loss = json.loads((folder / "scores.json").read_text())["loss"]
    assert loss == pytest.approx(run.summary["final"]["test_loss"], rel=1e-5)
    return hpctrain.load_model(run.dir)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "mesh"), [("gpt2", ""), ("llama", ""), ("llama", "tensor=2")])
def test_generated_texts_are_those_of_single_prompts(world, folder, model, mesh):
    prompts = [*tiny.texts(10), " ".join(["w1"] * 28)]
    records = [{"prompt": text, "completion": " w3 w4", "id": n or None} for n, text in enumerate(prompts)]
    data = world.ranks.once(lambda: tiny.write_jsonl(folder / "data.jsonl", records))
    trained = tune(world, folder, "causal_lm", model, data, "model.lora.r=2")
    options = ["--keep=id", "--max-new-tokens=5", *mesh_for(mesh, world)]
    command(world, "predict", folder / "run", "--data", data, "--out", folder / "out", *options)
    table, tokenizer = read(folder / "out"), trained.task.preprocessor
    assert table["id"] == [None, *range(1, 11)]
    for prompt, prediction in zip(prompts, table["prediction"], strict=True):
        tokens = tokenizer(prompt)["input_ids"]
        length = len(tokens)
        while len(tokens) < min(length + 5, 32) and tokens[-1] != 2:
            tokens.append(int(trained.module(torch.tensor([tokens])).logits[0, -1].argmax()))
        assert prediction == tokenizer.decode([token for token in tokens[length:] if token != 2])
    trained.task.max_new_tokens = 5
    assert trained.predict(prompts) == table["prediction"]
    if not mesh:
        words = "predict", folder / "run", "--data", data, *options, "--embeddings"
        command(world, *words, "--out", folder / "one", "--batch-size=1")
        command(world, *words, "--out", folder / "several")
        one, several = read(folder / "one"), read(folder / "several")
        assert one["prediction"] == several["prediction"] == table["prediction"]
        np.testing.assert_allclose(one["embedding"], several["embedding"], atol=1e-5)
    world.ranks.once(lambda: tiny.write_jsonl(data, [*records, {"prompt": "w1 " * 40}]))
    with pytest.raises(hpctrain.DataError, match=r"line 12: .* 41 tokens"):
        command(world, "predict", folder / "run", "--data", data, "--out", folder / "other")
    assert not (folder / "other").exists()


@pytest.mark.slow
def test_classes_and_embeddings_of_texts(world, folder):
    texts = tiny.texts(11)
    records = [{"text": text, "label": ["no", "yes"][n % 2]} for n, text in enumerate(texts)]
    data = world.ranks.once(lambda: tiny.write_jsonl(folder / "data.jsonl", records))
    trained = tune(world, folder, "text_classification", "bert", data)
    lines = "".join(f"{n},{n:02},{text},maybe\n" for n, text in enumerate(texts))
    world.ranks.once(lambda: [data.unlink(), (folder / "new.csv").write_text(f"index,zip,text,label\n{lines}")])
    words = folder / "run", "--data", folder / "new.csv"
    command(world, "predict", *words, "--out", folder / "out", "--keep=index,zip", "--embeddings")
    table = read(folder / "out")
    assert (table["input_index"], table["zip"][3]) == (table["index"], "03")
    assert table["prediction"] == trained.predict(texts)
    for number, text in enumerate(texts):
        outputs = trained.outputs(
            {**trained.task.preprocessor(text, return_tensors="pt"), "output_hidden_states": True}
        )
        assert table["probability_yes"][number] == pytest.approx(outputs.logits.softmax(1)[0, 1].item(), rel=1e-5)
        np.testing.assert_allclose(table["embedding"][number], outputs.hidden_states[-1][0].mean(0), atol=1e-5)
    with pytest.raises(hpctrain.DataError, match="not trained on: maybe"):
        command(world, "evaluate", *words)


@pytest.mark.slow
def test_classes_of_images(world, folder):
    from PIL import Image

    files = [folder / f"images/{name}/{number}.png" for name in ("cat", "dog") for number in range(5)]
    for number, file in enumerate(files if world.group.rank == 0 else ()):
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (20 + number, 30), (25 * number, 0, 99)).save(file)
    trained = tune(world, folder, "image_classification", "vit", folder / "images")
    mesh = mesh_for("pipeline=2", world)
    command(world, "predict", folder / "run", "--data", folder / "images", "--out", folder / "out", *mesh)
    table = read(folder / "out")
    assert [folder / "images" / name for name in table["file"]] == files
    assert table["prediction"] == trained.predict(files) == trained.predict(map(Image.open, files))


def test_the_commands_leave_torchmetrics_as_it_was(world, folder):
    metric_class = pytest.importorskip("torchmetrics").Metric
    words = train(world, folder, Centred())
    before = dict(vars(metric_class))
    for name in ("evaluate", "predict"):
        assert command(world, name, *words, "--out", folder / name) == 0
        assert vars(metric_class) == before
