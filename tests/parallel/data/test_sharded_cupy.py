"""parallel.shard with the CuPy engine, on the stand-in: NumPy's weights, and no array goes to the host."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import cupy
import numpy as np
import pytest

import hpctrain
from hpctrain import Group
from hpctrain.arrays.cupy_arrays import CupyArrays
from hpctrain.arrays.library import on_host
from hpctrain.job.settings import Model, Optimizer, Parallel
from hpctrain.models.build import build_nn
from hpctrain.optim.build import build_optimizer
from hpctrain.parallel.plan import Plan


def trained(group: Group, xp: Any, name: str, shard: str) -> list[np.ndarray]:
    model = build_nn(Model(kind="mlp", hidden=[7, 9, 5]), xp, input_shape=(5,), num_outputs=3, seed=0, dtype="float64")
    optimizer = build_optimizer(Optimizer(name=name, lr=0.05), model.named_parameters())
    plan = Plan.build(group, model, optimizer, Parallel(shard=shard), bucket_bytes=200, accumulate_batches=2)
    hpctrain.distribute(model, optimizer, plan, clip_norm=0.1, read_gradients=False)
    batches = np.random.default_rng(0).normal(size=(4, 2, 12, 5))[:, :, group.rank :: group.size]
    with pytest.MonkeyPatch.context() as patch:
        for step, batch in enumerate(batches):
            if step == 2:
                patch.delattr(CupyArrays, "to_host")
            optimizer.zero_grad()
            with plan.weight_sync.gathered():
                for inputs in batch:
                    model.backward(model.forward(xp.asarray(inputs)) / len(inputs))
            optimizer.step()
    hpctrain.close(model)
    return [on_host(parameter.value) for _, parameter in model.named_parameters()]


@pytest.mark.parametrize("name", ["momentum", pytest.param("muon", marks=pytest.mark.many_cases)])
@pytest.mark.parametrize("shard", ["optimizer", "gradients", "parameters"])
def test_weights_are_those_of_numpy_in_one_process(group: Group, shard: str, name: str) -> None:
    with cupy.cuda.Device(group.rank), cupy.cuda.Stream(non_blocking=True), closing(group.split(0)) as ranks:
        found = trained(ranks, cupy, name, shard)
    for array, expected in zip(found, trained(group.alone(), np, name, "none"), strict=True):
        np.testing.assert_allclose(array, expected, rtol=1e-10, atol=1e-12)
