"""Tallies of several ranks give scikit-learn's figures for all rows at once."""

import json

import numpy as np
import pytest

from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.job.settings import Training
from hpctrain.run.reporters.picture import write_picture
from hpctrain.train.scores.class_report import ClassReport
from hpctrain.train.scores.entities import EntityTally, entity_figures
from hpctrain.train.scores.output_format import OutputFormat
from hpctrain.train.scores.standard import StandardMetrics, check_scikit_learn


@pytest.fixture
def metrics():
    from sklearn import metrics

    return metrics


@pytest.fixture
def random():
    return np.random.default_rng(0)


def tally_of(form, outputs, targets, **settings):
    standard = StandardMetrics.choose(form, Training(**settings), len(outputs), adds_others=True)
    merged = standard.new_tally()
    for rows in np.array_split(np.arange(len(outputs)), 3):
        tally = standard.new_tally()
        tally.add(*form.rows(outputs[rows], targets[rows]))
        merged.merge(tally)
    return merged


def check(metrics, tally, true, predicted, scores, average):
    for name, function in {"precision": "precision", "recall": "recall", "f1": "f1", "iou": "jaccard"}.items():
        assert tally.figure(name) == pytest.approx(
            getattr(metrics, f"{function}_score")(true, predicted, average=average)
        )
    assert tally.figure("auroc") == pytest.approx(metrics.roc_auc_score(true, scores, multi_class="ovr"))
    assert tally.figure("average_precision") == pytest.approx(metrics.average_precision_score(true, scores))


def test_the_positive_class_is_chosen_by_name(metrics, random):
    logits, true = 100 * random.normal(size=(50, 2)), random.integers(0, 2, 50)
    tally = tally_of(OutputFormat("classes", 2, names=("case", "control")), logits, true, positive_class="case")
    check(metrics, tally, true == 0, logits.argmax(1) == 0, logits[:, 0] - logits[:, 1], "binary")


def chosen_for(names, *, adds_others=False, **settings):
    form = OutputFormat("classes", 2, names=names)
    return StandardMetrics.choose(form, Training(**settings), 9, adds_others=adds_others, is_ordered=False)


@pytest.mark.parametrize(
    ("names", "positive"),
    [
        (("0", "1"), "1"),
        (("-1", "1"), "1"),
        (("False", "True"), "True"),
        (("yes", "no"), "yes"),
        (("fraud", "not_fraud"), "fraud"),
        ((), "1"),
    ],
)
def test_an_evident_positive_class_needs_no_name(names, positive):
    assert chosen_for(names, metrics=["f1"]).positive_name == positive


@pytest.mark.parametrize("names", [("case", "control"), ("1", "2")])
def test_no_metric_of_a_guessed_positive_class_is_reported(names):
    with pytest.raises(SettingsError, match=r"training\.positive_class"):
        chosen_for(names, metrics=["auroc", "f1"])
    assert chosen_for(names, metrics=["auroc"]).names == chosen_for(names, adds_others=True).names == ("auroc",)
    assert chosen_for(names, metrics=["f1"], positive_class=names[0]).positive_name == names[0]


def test_pixels_with_negative_targets_are_ignored(metrics, random):
    logits, true = random.normal(size=(7, 3, 4, 5)), random.integers(-1, 3, (7, 4, 5))
    tally = tally_of(OutputFormat("classes", 3, 20, is_channels_first=True), logits, true)
    odds = np.exp(logits.transpose(0, 2, 3, 1)[true >= 0])
    check(metrics, tally, true[true >= 0], odds.argmax(1), odds / odds.sum(1, keepdims=True), "macro")
    matrix = ClassReport.of(tally, "abc", None).confusion
    np.testing.assert_array_equal(matrix, metrics.confusion_matrix(true[true >= 0], odds.argmax(1)))


@pytest.mark.parametrize(("width", "average"), [(1, "binary"), (3, "macro")])
def test_labels(metrics, random, width, average):
    logits, true = random.normal(size=(50, width)), random.integers(0, 2, (50, width))
    check(metrics, tally_of(OutputFormat("labels", width), logits, 1.0 * true), true, logits > 0, logits, average)


def test_values_far_from_zero_and_constant_ones(metrics, random):
    outputs, true = 1e8 + random.normal(size=(2, 50, 3))
    true[:, 2] = 1e8
    scale = np.array([1.0, 8.0, 2.0])
    tally = tally_of(OutputFormat("values", 3, scale=scale), outputs, true)
    assert tally.figure("mae") == pytest.approx(metrics.mean_absolute_error(true * scale, outputs * scale))
    assert tally.figure("r2") == pytest.approx(metrics.r2_score(true, outputs))


def test_too_many_scores_and_a_missing_library_are_refused(monkeypatch):
    with pytest.raises(SettingsError, match="60,000,000 scores"):
        StandardMetrics.choose(OutputFormat("classes", 1000), Training(metrics=["auroc"]), 60_000, adds_others=False)
    monkeypatch.setattr("hpctrain.train.scores.standard.find_spec", lambda name: None)
    with pytest.raises(EnvironmentProblem, match='"f1", which needs scikit-learn'):
        check_scikit_learn(["mae", "f1"])


@pytest.mark.slow
@pytest.mark.parametrize("number", [2, 10, 1000, 1001])
def test_reports_stay_short_and_names_stay_text(tmp_path, random, number):
    odd = ["$x^$", "a\x1b[2J", "long name " * 9, "Größe"]
    names = [f"{odd[n % 4]} {n}" for n in range(number)]
    true = random.integers(0, number, 5000)
    logits = random.normal(size=(5000, number)) + 4 * np.eye(number)[true]
    report = ClassReport.of(tally_of(OutputFormat("classes", number), logits, true), names, None)
    assert len(report.lines()) == 1 + min(number, 20)
    assert all(map(str.isprintable, report.lines()))
    assert sum(row["support"] for row in json.loads(json.dumps(report.as_json()))["classes"]) == 5000
    write_picture(tmp_path / "classes.png", report.draw, pytest.fail)


@pytest.mark.parametrize(("void", "settings"), [(255, {}), (9, {"ignored_label": 9}), (0, {"ignored_label": 0})])
def test_unlabelled_pixels_are_left_out(metrics, random, void, settings):
    form = OutputFormat("classes", 4, 25, is_channels_first=True)
    logits = random.normal(size=(6, 4, 5, 5))
    targets = random.choice(np.array([void, 1, 2, 3], np.uint8), (6, 5, 5))
    standard = StandardMetrics.choose(form, Training(**settings), 6, adds_others=True)
    tally = standard.new_tally()
    tally.add(*standard.form.rows(logits, targets))
    true, predicted = targets[targets != void], logits.argmax(1)[targets != void]
    classes = [number for number in range(4) if number != void]
    assert tally.figure("iou") == pytest.approx(metrics.jaccard_score(true, predicted, labels=classes, average="macro"))
    assert tally.num_void == (targets == 255).sum()


def test_a_target_that_is_no_class_or_label_names_the_setting():
    with pytest.raises(ValueError, match=r"set training\.ignored_label=9"):
        OutputFormat("classes", 3).rows(np.zeros((2, 3)), np.array([255, 9]))
    masks = np.zeros((3, 1)), np.array([0, 255, 1], np.uint8)
    with pytest.raises(ValueError, match=r"set training\.ignored_label=255"):
        OutputFormat("labels", 1).rows(*masks)
    assert OutputFormat("labels", 1, ignored=255).rows(*masks)[1].tolist() == [0, 1]


@pytest.mark.parametrize(
    ("true", "predicted", "counts"),
    [
        ("B-A I-A O", "O O O", [0, 0, 1]),
        ("B-A I-A O B-B", "B-A O O B-B", [1, 2, 2]),
        ("B-A I-A B-A", "I-A I-A B-A", [2, 2, 2]),
        ("B-A I-A", "B-A I-B", [0, 2, 1]),
        ("B-A E-A S-A", "B-A E-A I-A", [2, 2, 2]),
        ("B-A - I-A", "B-A O I-A", [1, 1, 1]),
    ],
)
def test_entities_are_counted_as_in_conll(true, predicted, counts):
    names = ["O", "B-A", "I-A", "E-A", "S-A", "B-B", "I-B"]
    tally = EntityTally(names)
    rows = ([[names.index(tag) if tag in names else -100 for tag in tags.split()]] * 2 for tags in (predicted, true))
    tally.add(*map(np.array, rows))
    assert tally.counts.tolist() == [2 * count for count in counts]
    assert entity_figures([tally.counts] * 2)["entity_f1"] == 2 * counts[0] / (counts[1] + counts[2])
