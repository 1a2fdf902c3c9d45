from __future__ import annotations

import pytest

from hpctrain.job.load import load_job
from hpctrain.job.metrics import METRICS, metrics_of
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


def test_text_has_a_perplexity_unless_labels_are_smoothed() -> None:
    text = ["data.source=stdlib", "model.kind=transformer"]
    assert metrics_of(load_job(None, text)) == ("perplexity", "accuracy", "loss")
    assert metrics_of(load_job(None, [*text, "training.label_smoothing=0.1"])) == ("accuracy", "loss")
    assert metrics_of(load_job(None, [*text, "model.experts=2"])) == tuple(
        name for name in METRICS if name in ("perplexity", "accuracy", "dropped_tokens", "loss")
    )
