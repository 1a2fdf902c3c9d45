"""Lets tests take the path of oneDNN on any x86 processor, and shows which products have taken it."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from hpctrain.torch_support import internals, kernels, patches


@pytest.fixture
def onednn_calls(monkeypatch):
    """The shapes (rows, terms, columns) that oneDNN multiplies, in a process that has not chosen its kernels yet."""
    with recorded_calls(monkeypatch) as calls:
        yield calls


@contextmanager
def recorded_calls(monkeypatch):
    patches.revert(patches.MATRIX_PRODUCTS)  # a job of an earlier test may have left its kernels on
    calls, linear = [], internals.onednn_linear

    def recorded(x, weight, *others):
        calls.append((*x.shape, len(weight)))
        return linear(x, weight, *others)

    monkeypatch.setattr(internals, "onednn_linear", recorded)
    monkeypatch.setattr(kernels, "is_onednn_faster", kernels._can_register)
    monkeypatch.setattr(kernels, "_PROCESS", kernels._Process())
    try:
        yield calls
    finally:
        patches.revert(patches.MATRIX_PRODUCTS)
