"""Muon on matrices, AdamW on the rest, the same in both engines."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from hpctrain.job.settings import Optimizer as Settings
from hpctrain.nn.module import Parameter
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.optim.muon import orthogonal

SHAPES: dict[str, tuple[int, ...]] = {"wide": (4, 9), "high": (9, 4), "bias": (9,), "kernel": (2, 3, 3, 3)}
TABLE = "table"


def random_arrays(seed: int, dtype: str) -> dict[str, np.ndarray]:
    random = np.random.default_rng(seed)
    return {name: random.standard_normal(shape).astype(dtype) for name, shape in {**SHAPES, TABLE: (6, 3)}.items()}


def updated(name: str, dtype: str, steps: int, library: str, **settings: Any) -> dict[str, np.ndarray]:
    """The parameters after some steps of an optimizer."""
    options = Settings(name=name, lr=0.01, momentum=0.8, weight_decay=0.05, **settings)
    values = random_arrays(0, dtype)
    if library == "numpy":
        ours = {key: Parameter(its, np.zeros_like(its), key == TABLE) for key, its in values.items()}
        optimizer: Any = build_optimizer(options, [*ours.items()])
    else:
        theirs = {key: torch.nn.Parameter(torch.from_numpy(its)) for key, its in values.items()}
        theirs[TABLE].is_table = True
        optimizer = build_torch_optimizer(options, theirs.values())
    for step in range(steps):
        for key, gradient in random_arrays(1 + step, dtype).items():
            if library == "numpy":
                ours[key].gradient[...] = gradient
            else:
                theirs[key].grad = torch.from_numpy(gradient)
        optimizer.step()
    return values


@pytest.mark.parametrize(("dtype", "tolerance"), [("float64", 1e-12), ("float32", 1e-5)])
def test_both_engines_make_the_same_steps(dtype: str, tolerance: float) -> None:
    ours, theirs = (updated("muon", dtype, 10, library) for library in ("numpy", "torch"))
    for name, array in ours.items():
        np.testing.assert_allclose(array, theirs[name], rtol=0, atol=tolerance, err_msg=name)


def test_what_is_no_matrix_is_updated_by_adamw() -> None:
    muon, adamw = (updated(name, "float64", 10, "torch") for name in ("muon", "adamw"))
    for name in ("bias", "kernel", TABLE):
        np.testing.assert_allclose(muon[name], adamw[name], rtol=1e-10)
    assert not np.allclose(muon["wide"], adamw["wide"], rtol=0.01)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="torch 2.8 has no Muon to compare with")
def test_matrices_follow_torchs_muon() -> None:
    """Which computes in bfloat16, and makes its running mean alike."""
    values = random_arrays(0, "float32")
    matrices = [torch.nn.Parameter(torch.from_numpy(values[name])) for name in ("wide", "high")]
    before = [its.detach().clone() for its in matrices]
    optimizer = torch.optim.Muon(matrices, lr=0.01, momentum=0.8, weight_decay=0.05, adjust_lr_fn="match_rms_adamw")
    for step in range(10):
        gradients = random_arrays(1 + step, "float32")
        for its, name in zip(matrices, ("wide", "high"), strict=True):
            its.grad = torch.from_numpy(gradients[name])
        optimizer.step()
    ours = updated("muon", "float32", 10, "torch")
    for its, name, start in zip(matrices, ("wide", "high"), before, strict=True):
        moved = float((its.detach() - start).norm())
        assert np.linalg.norm(its.detach().numpy() - ours[name]) < 0.03 * moved


@pytest.mark.parametrize("shape", [(5, 5), (3, 8), (8, 3)])
def test_singular_values_come_near_one(shape: tuple[int, int]) -> None:
    """But for those that are next to nothing."""
    left, _, right = np.linalg.svd(np.random.default_rng(0).standard_normal(shape), full_matrices=False)
    found = orthogonal(left @ np.diag(np.geomspace(1, 0.02, min(shape))) @ right) / (0.2 * np.sqrt(max(shape)))
    assert (np.abs(np.linalg.svd(found, compute_uv=False) - 1) < 0.35).all()
    assert np.isfinite(orthogonal(np.zeros(shape))).all()
