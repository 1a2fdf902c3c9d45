"""A job keeps the running statistics of `nn.BatchNorm`."""

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.jobs_without_file import fit

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command

JOB = "model.engine=numpy", "model.factory=support.own_layers:network", "model.options.middle=BatchNorm"


def test_running_statistics_survive_a_resume_on_another_mesh_and_an_export(world, folder):
    job = *JOB, "training.dtype=float64", "training.batch_size=12", "schedule.name=constant"
    expected = fit(folder, *job, "training.max_steps=6", f"run.dir={folder / 'whole'}").summary["final"]
    fit(folder, *job, "training.max_steps=3", "parallel.shard=parameters")
    resumed = fit(folder, *job, "training.max_steps=6", "run.resume=auto", "parallel.shard=none").summary["final"]
    assert resumed["test_loss"] == pytest.approx(expected["test_loss"], rel=1e-9)

    images = np.linspace(0, 16, 192).reshape(3, 8, 8)
    outputs, of_whole = (hpctrain.load_model(folder / name).outputs(images) for name in ("run", "whole"))
    np.testing.assert_allclose(outputs, of_whole, rtol=1e-9)
    exported = folder / f"rank-{world.group.rank}.safetensors"
    assert checkpoint_command(["export", str(folder / "run"), str(exported)]) == 0
    weights = load_file(exported)
    assert weights["4.num_batches_tracked"] == 6
    assert weights["4.running_mean"].all()
