"""What tests of studies share."""

from __future__ import annotations

from functools import partial

import pytest

from hpctrain.study.fit import fit


@pytest.fixture(autouse=True)
def few_replicates(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the fits of reports and forecasts. How many there are matters to tests of `fit` itself alone."""
    monkeypatch.setattr("hpctrain.study.runs.forecaster.fit", partial(fit, num_replicates=5))
