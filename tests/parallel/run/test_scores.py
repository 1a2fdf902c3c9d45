"""Metrics that are no means, in whole jobs: their values, what they steer, and their failures."""

import shutil
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.scored_tasks import Classifier, WithStep
from support.trainers import trainer_of

import hpctrain
from hpctrain.job.load import load_job
from hpctrain.run.reporters.metrics import read_metrics
from hpctrain.train.scores.score import score

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2)]

QUIET = ["run.curves=false", "run.progress=none", "run.resume=auto", "training.batch_size=16", "training.epochs=2"]
ASYNCHRONOUS = "parallel.strategy=parameter_server parallel.consistency=asynchronous"
MESHES = ["parallel.data=2", "parallel.tensor=2", "parallel.pipeline=2", "parallel.shard=parameters"]


def fit(task, folder, settings=""):
    return hpctrain.fit(task, *QUIET, f"run.dir={folder}", *settings.split())


@pytest.fixture
def notes(monkeypatch):
    notes = []
    monkeypatch.setattr(hpctrain.Run, "note", lambda run, text: notes.append(text))
    return notes


class WithObjects(Classifier):
    def metric_objects(self):
        from torchmetrics import classification, wrappers

        return {
            "kappa": classification.MulticlassCohenKappa(3),
            "area": classification.MulticlassAUROC(3),
            "f1_of": wrappers.ClasswiseWrapper(classification.MulticlassF1Score(3, average=None), prefix="c"),
            "broken": classification.MulticlassF1Score(7),
        }


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [*MESHES, ASYNCHRONOUS, "parallel.strategy=hogwild"])
def test_figures_are_those_of_scikit_learn(group, folder, mesh):
    from sklearn import metrics

    task = WithObjects()
    settings = f"{mesh} training.metrics=[f1,auroc] checkpoint.keep_best=f1_of_c1 training.evaluate_at_start=true"
    summary = fit(task, folder, settings).summary
    group.barrier()
    inputs, true = task.datasets()[1].tensors
    scores = hpctrain.load_model(folder).module(inputs).detach().softmax(1)
    area = metrics.roc_auc_score(true, scores, multi_class="ovr")
    f1 = metrics.f1_score(true, scores.argmax(1), average=None)
    kappa = metrics.cohen_kappa_score(true, scores.argmax(1))
    expected = {"f1": f1.mean(), "f1_of_c1": f1[1], "auroc": area, "area": area, "kappa": kappa}
    assert {name: summary["final"][f"test_{name}"] for name in expected} == pytest.approx(expected, abs=1e-6)
    assert summary["best"]["step"] in (4, 8)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["mse", "binary_cross_entropy", "cross_entropy"])
@pytest.mark.parametrize("model", ["model.kind=mlp model.engine=numpy", "model.factory=support.scored_tasks:network"])
def test_score_adds_the_metrics_that_fit(world, tmp_path, folder, loss, model):
    inputs = np.random.default_rng(0).normal(size=(60, 2))
    targets = 1000 * inputs[:, 0] if loss == "mse" else inputs[:, 0] > 0
    if world.group.rank == 0:
        np.savetxt(folder / "a.csv", np.c_[inputs, targets], "%g", ",", header="a,b,y", comments="")
    world.group.barrier()
    data = "data.source=csv", f"data.path={folder}/a.csv", f"data.test_path={folder}/a.csv", "data.target=y"
    job = load_job(
        None,
        [
            *data,
            *model.split(),
            f"training.loss={loss}",
            f"data.normalize_targets={'standard' if loss == 'mse' else 'none'}",
        ],
    )

    def scores_on(ranks):
        trainer = trainer_of(job, ranks, tmp_path)
        part = {name: getattr(trainer, name) for name in ("synchronizer", "engine", "data", "test_loader")}
        return score(SimpleNamespace(**part, task=None), job, pytest.fail)

    scores, alone = scores_on(world), scores_on(replace(world, group=world.group.alone()))
    assert scores.samples == 60
    assert scores.figures == pytest.approx(alone.figures, abs=1e-6, rel=1e-6)
    if loss == "mse":
        assert scores.figures["r2"] == pytest.approx(1 - scores.figures["loss"], abs=1e-6)
        assert scores.figures["mae"] > 100
    else:
        assert [*scores.figures] == ["loss", "accuracy", "precision", "recall", "f1", "auroc", "average_precision"]
        assert scores.classes.confusion.trace() == round(60 * scores.figures["accuracy"])


class Logs(hpctrain.Callback):
    """Its figure depends on how often it has been called."""

    calls = 0

    def on_evaluate(self, run, model, metrics):
        if run.world.rank == 0:
            run.log(auc=[0.5, 0.9, float("nan"), 0.6, 0.7, 0.8, 1.0][self.calls])
        self.calls += 1

    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state["calls"]


class Logging(Classifier):
    def callbacks(self):
        return [Logs()]


@pytest.mark.parametrize(
    "more", ["", *(pytest.param(more, marks=pytest.mark.slow) for more in ("checkpoint.every_steps=4", ASYNCHRONOUS))]
)
def test_a_logged_figure_steers_a_resumed_run_alike(group, folder, more):
    settings = (
        "training.epochs=9 checkpoint.keep_best=auc training.early_stopping.metric=auc schedule.name=plateau "
        f"training.early_stopping.patience=3 schedule.metric=auc schedule.patience=0 {more}"
    )
    whole = fit(Logging(), folder, settings).summary
    if group.rank == 0:
        for path in (folder / "checkpoints").glob("step-000000[12]?"):
            shutil.rmtree(path)
    group.barrier()
    resumed = fit(Logging(), folder, settings).summary
    for summary in (whole, resumed):
        assert (summary["best"]["step"], summary["steps"]) == (8, 24)
    assert more == ASYNCHRONOUS or resumed["weights_sha256"] == whole["weights_sha256"]


class Failing(Classifier):
    fails = False

    def metrics(self, outputs, batch):
        if self.fails and len(outputs) > 2:
            raise IndexError("on one rank")
        return {"hit_accuracy": outputs.argmax(1) == batch[1]}

    def derived_metrics(self, means):
        return {"ratio": 1 / (0 * means["loss"])}

    def metric_inputs(self, outputs, batch):
        return outputs[:, 0], batch[1 + (self.fails and len(outputs) > 2)].float()


def test_failing_metrics_get_one_note_each_and_end_nothing(group, folder, notes):
    task = Failing()
    task.fails = group.rank == 1
    watched = "checkpoint.keep_best=mae training.early_stopping.metric=mae training.early_stopping.patience=1"
    summary = fit(task, folder, f"training.metrics=[mae] {watched}").summary
    assert (summary["steps"], summary.get("best")) == (8, None)
    failed = sorted(note.split()[0] for note in notes if "could not be computed" in note)
    assert group.rank or failed == ["derived_metrics()", "metrics()", "training.metrics"]


class Noisy(Logging):
    def loss(self, outputs, batch):
        return super().loss(outputs, batch) * torch.rand(len(outputs))


@pytest.mark.slow
@pytest.mark.parametrize(
    "more", [*MESHES, "training.ema=0.5", "parallel.strategy=local_sgd", "training.precision=bf16_mixed"]
)
def test_an_evaluation_at_the_start_changes_no_bit(group, folder, more):
    plain = fit(Noisy(), folder / "a", more).summary
    early = fit(Noisy(), folder / "b", f"{more} training.evaluate_at_start=true training.metrics=[f1]").summary
    group.barrier()
    assert early["weights_sha256"] == plain["weights_sha256"]
    assert [line["step"] for line in read_metrics(folder / "b/metrics.jsonl") if "test_f1" in line] == [0, 4, 8]


@pytest.mark.parametrize(
    ("task", "settings", "message"),
    [
        (Classifier(), "training.metrics=[mae]", 'predicts classes.* no "mae"'),
        (Classifier(), "training.positive_class=1", "needs two classes"),
        (Classifier(2), "training.positive_class=case", '"case", but the classes are'),
        (WithStep(), "training.metrics=[r2]", "defines step.* define metric_inputs"),
    ],
)
def test_metrics_that_do_not_fit_are_refused(folder, task, settings, message):
    with pytest.raises(hpctrain.SettingsError, match=message):
        fit(task, folder, settings)
