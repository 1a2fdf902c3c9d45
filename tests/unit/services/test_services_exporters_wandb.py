"""The export to Weights & Biases, offline: nothing connects to a service."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from hpctrain.services.exporters.credentials import public_settings


@pytest.mark.slow
def test_a_continued_run_has_the_same_id_and_no_secret(tmp_path):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("WANDB_")}
    variables |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_API_KEY": "c0ffee" * 7}
    variables |= {f"WANDB_{kind}_DIR": str(tmp_path / "home") for kind in ("CONFIG", "CACHE", "DATA")}
    command = [sys.executable, "-m", "hpctrain.train", "model.engine=numpy", "run.curves=false", "run.dir=run"]
    for steps in (2, 4):
        settings = ["run.resume=auto", "run.metrics_to=[wandb]", f"training.max_steps={steps}"]
        done = subprocess.run([*command, *settings], cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert "gets no metrics" not in done.stdout
    records = sorted((tmp_path / "run" / "wandb").glob("offline-run-*/*.wandb"))
    assert len(records) == 2
    assert records[0].name == records[1].name
    for word in (b"train/loss", b"gradient_norm", b"final/test_loss", b"training.max_steps"):
        assert all(word in record.read_bytes() for record in records)
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"c0ffee" * 7 in path.read_bytes()]
    assert all(b"run.metrics_to=[wandb]" not in record.read_bytes() for record in records)


def test_settings_for_a_service_have_no_credentials():
    options = {"hub_token": "abc", "width": 3, "mirrors": ["s3://user:word@store/data?signature=abc"]}
    found = dict(public_settings({"task": {"options": options}}))
    assert found == {"task.options": {"width": 3, "mirrors": ["s3://store/data"]}}
