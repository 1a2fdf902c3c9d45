"""The jobs of the repository reach what they say.

test_train.py and package/test_readme.py train the main job, digits_cnn. pipeline_gpt is stdlib_gpt in stages.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from hpctrain.base.notes import warning_ids

# Of each job, what the summary must hold: an accuracy at least, anything else at most.
REACHED = {
    "burgers_unet": {"test_loss": 0.0026},
    "digits_autoencoder": {"test_reconstruction_error": 0.30},
    "digits_denoising": {"test_reconstruction_error": 0.30},
    "digits_gan": {"test_accuracy": 0.85},
    "digits_mlp": {"test_accuracy": 0.97},
    "digits_ring": {"test_accuracy": 0.97},
    "digits_rnn": {"test_accuracy": 0.94},
    "functions_tree": {"test_accuracy": 0.99},
    "stdlib_gpt": {"test_loss": 1.75},
    "stdlib_lstm": {"test_loss": 2.05},
    "stdlib_moe": {"test_loss": 2.2, "test_dropped_tokens": 0.05},
}


@pytest.mark.slow
@pytest.mark.parametrize("job", REACHED)
def test_the_job_reaches_what_it_says(train_all: Callable, tmp_path: Path, job: str) -> None:
    train_all([[f"jobs/{job}.toml", f"run.dir={tmp_path}"]], ranks=2, timeout=1800)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert not warning_ids(summary), summary["notes"]
    final = summary["final"]
    for name, bound in REACHED[job].items():
        assert final[name] >= bound if name == "test_accuracy" else final[name] <= bound, (name, final[name])
