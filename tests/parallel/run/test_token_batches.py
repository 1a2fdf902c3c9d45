"""`training.micro_batch_tokens` bounds each pass and changes no result, and each token is counted once."""

from __future__ import annotations

import json

import pytest
from support.result_tasks import command
from support.tiny_pretrained import save_model, texts, write_jsonl

from hpctrain.errors import SettingsError
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of
from hpctrain.train.tasks.torch_task_engine import TaskEngine

pytestmark = pytest.mark.slow

TEXTS = texts(25)  # the last batch leaves ranks without a sample
LIMIT = 18
BOUNDED = f"training.micro_batch_tokens={LIMIT}"
COMMON = (
    "run.curves=false run.progress=lines run.log_every=1 run.resume=auto training.batch_size=12 training.max_steps=4 "
    "data.max_tokens=16 optimizer.name=sgd optimizer.lr=0.1 task.kind=causal_lm"
)
STAGES = "parallel.pipeline=2 parallel.micro_batches=2"
MESHES = [
    "",
    "training.accumulate=3 data.workers=1",
    "parallel.gradient_sync=replicated",
    "parallel.shard=gradients",
    "parallel.shard=parameters",
    "parallel.shard=parameters comm.device_path=gloo",
    "parallel.strategy=parameter_server",
]
MESHES_OF_PAIRS = [
    "parallel.tensor=2",
    "parallel.domain=2",
    STAGES,
    f"{STAGES} parallel.schedule=zb_v",
    f"{STAGES} parallel.schedule=interleaved_1f1b parallel.shard=gradients",
    f"{STAGES} comm.device_path=gloo",
]


@pytest.fixture
def train(group, folder):
    """A function that trains, and returns the lines of metrics.jsonl."""
    data = folder / "a.jsonl"
    if group.rank == 0:
        save_model(folder / "model", "llama", num_hidden_layers=4, intermediate_size=32)
        write_jsonl(data, [{"text": text, "label": len(text) % 3} for text in TEXTS])
        write_jsonl(folder / "b.jsonl", [{"text": text, "label": 0} for text in texts(38)[25:]])
    group.comm.idle_barrier()

    def run(name, settings):
        world = fit.joined_world()
        paths = [f"run.dir={folder / name}", f"model.pretrained={folder / 'model'}", f"data.path={data}"]
        paths += [f"data.test_path={folder / 'b.jsonl'}", f"data.cache_dir={folder / 'cache'}"]
        words = [*COMMON.split(), *paths, *settings.split()]
        loaded = world.ranks.collect(lambda: load_continued(None, words, group.size))[0]
        run_job(run_of(loaded.job, world), loaded)
        world.comm.idle_barrier()
        return [*map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())]

    return run


@pytest.fixture
def positions(monkeypatch):
    """A list that gets the number of positions of each pass."""
    positions = []
    forward = TaskEngine.forward

    def counting(engine, batch, *args):
        if getattr(engine.task, "pads", True):
            positions.append(batch.collated[0]["input_ids"].numel())
        else:  # all tokens of these texts are learned
            positions.append(int(engine.task.weights(batch.collated).sum()))
        return forward(engine, batch, *args)

    monkeypatch.setattr(TaskEngine, "forward", counting)
    return positions


def results(lines):
    names = "loss", "test_loss", "gradient_norm"
    return {(line["step"], name): line[name] for line in lines for name in names if name in line}


def tokens_of_steps(lines):
    return [round(line["real_tokens_per_second"] * sum(line["seconds"].values())) for line in lines if "loss" in line]


def test_every_mesh_keeps_the_limit_and_the_results(group, train, positions):
    expected = train("whole", "training.dtype=float64")
    assert sum(tokens_of_steps(expected)[:3]) == sum(len(text.split()) + 2 for text in TEXTS)
    positions.clear()
    for number, mesh in enumerate(MESHES + MESHES_OF_PAIRS * (group.size % 2 == 0)):
        lines = train(f"run{number}", f"training.dtype=float64 {BOUNDED} {mesh}")
        assert results(lines) == pytest.approx(results(expected), rel=1e-6), mesh
        assert tokens_of_steps(lines) == tokens_of_steps(expected), mesh
        assert max(positions) <= LIMIT, mesh


def test_a_classifier_with_dropout_resumes_with_a_limit(group, folder, train, capsys):
    settings = "task.kind=text_classification model.lora={r=4,dropout=0.1}"
    expected = train("whole", settings)
    train("parts", f"{settings} training.max_steps=3")
    assert results(train("parts", f"{settings} {BOUNDED}")) == pytest.approx(results(expected), rel=1e-5)
    summary = json.loads((folder / "whole" / "summary.json").read_text())
    assert round(summary["real_tokens_per_second"] * summary["train_seconds"]) == sum(tokens_of_steps(expected))
    assert group.rank or "tokens/s" in capsys.readouterr().out


def test_sixteen_bits_have_the_results_of_whole_batches(train):
    expected = train("whole", "training.precision=bf16_mixed")
    lines = train("parts", f"training.precision=bf16_mixed {BOUNDED}")
    assert results(lines) == pytest.approx(results(expected), rel=2**-7)


def test_evaluate_keeps_the_limit_of_the_run(folder, train, positions):
    lines = train("run", BOUNDED)
    words = folder / "run", "--data", folder / "b.jsonl", "--out", folder / "scores.json"
    assert command(fit.joined_world(), "evaluate", *words) == 0
    assert json.loads((folder / "scores.json").read_text())["loss"] == pytest.approx(lines[-1]["test_loss"])
    assert max(positions) <= LIMIT


def test_a_private_run_counts_no_tokens(folder, train):
    lines = train("private", "privacy.noise=1 privacy.delta=0.001 privacy.public_holdout=true model.lora={r=2}")
    assert "tokens_per_second" not in f"{lines}{(folder / 'private' / 'summary.json').read_text()}"


def test_a_limit_below_one_sample_is_refused(train):
    with pytest.raises(SettingsError, match="micro_batch_tokens is 15, but a single sample may have 16"):
        train("run", "training.micro_batch_tokens=15")
