from __future__ import annotations

import pytest

from hpctrain.job.load import load_job
from hpctrain.job.metrics import METRICS, metrics_of
from hpctrain.job.sections import training
from hpctrain.nn import torch_loss
from hpctrain.nn.loss import LOSSES


@pytest.mark.parametrize(
    ("setting", "loss"),
    [
        ("training.loss=cross_entropy", "cross_entropy"),
        ("training.loss=mse", "mse"),
        ("training.loss=reconstruction", "reconstruction"),
        ("model.kind=gan", "adversarial"),
    ],
)
def test_a_job_has_the_metrics_of_its_loss(setting: str, loss: str) -> None:
    assert {*metrics_of(load_job(None, [setting]))} == {*LOSSES[loss].metrics}


def test_the_setting_and_both_libraries_have_the_same_losses() -> None:
    known = {name: ("loss", *facts.metrics) for name, facts in training.LOSSES.items()}
    for losses in (LOSSES, torch_loss.LOSSES):
        assert {name: loss.metrics for name, loss in losses.items()} == known
    assert {*training._LOSS_NAMES} == {"auto", *known} - {"adversarial"}
    assert {metric for metrics in known.values() for metric in metrics} <= {*METRICS}


def test_text_has_a_perplexity_unless_labels_are_smoothed() -> None:
    text = ["data.source=stdlib", "model.kind=transformer"]
    assert metrics_of(load_job(None, text)) == ("perplexity", "accuracy", "loss")
    assert metrics_of(load_job(None, [*text, "training.label_smoothing=0.1"])) == ("accuracy", "loss")
    assert metrics_of(load_job(None, [*text, "model.experts=2"])) == tuple(
        name for name in METRICS if name in ("perplexity", "accuracy", "dropped_tokens", "loss")
    )
