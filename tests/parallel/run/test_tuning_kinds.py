"""Each kind of tuning has the losses of Trainer, and works with the commands around training."""

import json
import subprocess
import sys
from functools import partial

import numpy as np
import pytest
import torch
from support import tuning_kinds
from support.result_tasks import command
from support.tiny_pretrained import write_jsonl
from support.tuning_kinds import CASES, TEXTS, prepare, records_of, settings_of

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.job.load import load_job
from hpctrain.launch.environment import without_launcher
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.torch_reader import SampleReader
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of
from hpctrain.train.tasks.find_task import create_task
from hpctrain.train.tasks.torch_task_model import seeded

pytestmark = pytest.mark.slow

COMMON = ["run.curves=false", "run.progress=none", "run.log_every=1", "run.resume=auto", "training.batch_size=5"]
COMMON += ["optimizer.lr=0.003", "optimizer.weight_decay=0", "optimizer.eps=1e-6", "training.max_steps=3"]


def train(world, folder, case, name, *settings):
    """Returns the loss of each step so far."""
    given = [*COMMON, *settings_of(folder, case), f"run.dir={folder / name}", *settings]
    loaded = world.ranks.collect(lambda: load_continued(None, given, world.group.size))[0]
    run_job(run_of(loaded.job, world), loaded)
    world.comm.idle_barrier()
    lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
    return [*{line["step"]: line["loss"] for line in lines if "loss" in line}.values()]


def run_trainer(root):
    """It gets our initial weights and masks, and makes all else from the records."""
    for case in CASES:
        prepare(folder := root / case, case)
        job = load_job(None, [*settings_of(folder, case), "data.test_fraction=0"])
        task = create_task(job)
        reader = SampleReader(task.datasets()[0], list, seed=job.run.seed, rank=0)
        seeded(job.run.seed, task.model).save_pretrained(folder / "initial")
        if case == "masked":
            (samples,) = reader.read_here(SampleRequest([np.arange(len(TEXTS))], 0))
            rows = [{"input_ids": tokens.tolist(), "labels": labels.tolist()} for tokens, labels in samples]
            (folder / "masks.json").write_text(json.dumps(rows))
    words = [sys.executable, "-P", tuning_kinds.__file__, *(root / case for case in CASES)]
    subprocess.run(words, env=without_launcher(), check=True, stdout=subprocess.DEVNULL)


def test_losses_are_those_of_trainer(world, folder):
    world.ranks.once(lambda: run_trainer(folder))
    for case in CASES:
        expected = json.loads((folder / case / "losses.json").read_text())
        meshes = ["shard=none", "shard=parameters"]
        if world.group.size % 2 == 0 and CASES[case][0] != "seq2seq":
            meshes += ["tensor=2", "pipeline=2"]
        for mesh in meshes:
            settings = "data.test_fraction=0", "data.shuffle=false", f"parallel.{mesh}"
            losses = train(world, folder / case, case, mesh, *settings)
            assert losses == pytest.approx(expected, abs=1e-5, rel=0), (case, mesh)


@pytest.mark.parametrize("lora", ["{}", "{r=2}"], ids=["whole", "lora"])
@pytest.mark.parametrize("case", CASES)
def test_a_run_is_resumed_scored_used_and_exported(world, folder, case, lora):
    import transformers
    from pyarrow.parquet import read_table

    world.ranks.once(lambda: prepare(folder, case, dropout=0.1))
    metric = "mae" if case == "values" else "f1"
    settings = f"model.lora={lora}", f"data.test_path={folder}/a.jsonl", f'training.metrics=["{metric}"]'
    tune = partial(train, world, folder, case)
    expected = tune("whole", *settings, "training.max_steps=4")
    tune("run", *settings, "training.max_steps=2")
    losses = tune("run", *settings, "training.max_steps=4", "parallel.shard=parameters")
    assert losses == pytest.approx(expected, abs=1e-5, rel=0)

    run = folder / "run"
    assert command(world, "evaluate", run, "--data", folder / "a.jsonl", "--batch-size=3", "--out", folder / "s") == 0
    scores = json.loads((folder / "s").read_text())
    final = json.loads((run / "summary.json").read_text())["final"]
    assert scores["loss"] == pytest.approx(final["test_loss"], abs=1e-5)
    assert scores[metric] == pytest.approx(float(final[f"test_{metric}"]), abs=1e-5)

    new = [{"text": text + " [MASK]" * (case == "masked"), "other": "a"} for text in TEXTS[:5]]
    world.ranks.once(lambda: write_jsonl(folder / "new.jsonl", new))
    trained = hpctrain.load_model(run)
    trained.task.max_new_tokens = 4
    flags = ["--max-new-tokens=4"] if CASES[case][0] == "seq2seq" else []
    assert command(world, "predict", run, "--data", folder / "new.jsonl", "--out", folder / "out", *flags) == 0
    written = read_table(folder / "out").to_pydict()["prediction"]
    alone = [trained.predict([record])[0] for record in new]
    assert written == (pytest.approx(alone, abs=1e-5) if case == "values" else alone)
    if case == "tags":
        assert [*map(len, written)] == [len(text.split()) for text in TEXTS[:5]]

    out = folder / f"exported{world.group.rank}"
    assert checkpoint_command(["export", str(run), str(out), "--format", "pretrained"]) == 0
    samples = trained.task.read_data(str(folder / "a.jsonl"))
    inputs, labels = trained.task.collate([samples[row] for row in range(len(samples))])
    outputs = getattr(transformers, CASES[case][2]).from_pretrained(out)(**inputs, labels=labels)
    torch.testing.assert_close(outputs.logits, trained.outputs(inputs).logits, atol=1e-4, rtol=0)
    if case != "weighted":
        assert outputs.loss.item() == pytest.approx(scores["loss"], abs=1e-5)


PRIVATE = ("privacy.noise=0.5", "privacy.test_key=fixed", "data.test_fraction=0", "training.dtype=float64")


@pytest.mark.parametrize("case", [case for case in CASES if case != "labels"])
def test_private_steps_equal_those_of_single_samples(world, folder, case):
    world.ranks.once(lambda: prepare(folder, case))
    settings = [*PRIVATE, *["training.loss=mse"] * (case == "values")]
    train(world, folder, case, "all", *settings)
    train(world, folder, case, "one", *settings, "training.accumulate=14")
    weights = [hpctrain.load_model(folder / name).module.state_dict() for name in ("all", "one")]
    torch.testing.assert_close(*weights)


@pytest.mark.parametrize(
    ("case", "message"), [("labels", "multi-label"), ("values", "training.loss"), ("tags", 'one record has.*"RARE"')]
)
def test_privacy_refuses_what_one_record_decides(world, folder, case, message):
    world.ranks.once(lambda: prepare(folder, case))
    rare = {**records_of(case)[0], "tags": ["RARE", "RARE"]}
    world.ranks.once(lambda: write_jsonl(folder / "a.jsonl", [*records_of(case), rare]))
    with pytest.raises(hpctrain.InputError, match=message):
        train(world, folder, case, "run", *PRIVATE)


@pytest.mark.parametrize("case", ["t5", "weighted", "labels", "values"])
def test_16_bits_and_workers_give_similar_losses(world, folder, case):
    world.ranks.once(lambda: prepare(folder, case))
    mixed = train(world, folder, case, "mixed", "training.precision=bf16_mixed", "data.workers=1")
    assert mixed == pytest.approx(train(world, folder, case, "full"), rel=0.05)
