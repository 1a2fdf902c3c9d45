"""Buffers come back, also where torch counts no change of them."""

from __future__ import annotations

import pytest
import torch

from hpctrain.torch_support.tracing.torch_snapshot import BufferSnapshot, Stamp


def test_running_statistics_come_back_where_nothing_tells_of_their_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a GPU nobody looks at the numbers, for it would have to be waited for."""
    monkeypatch.setattr(Stamp, "fits", lambda stamp, tensor: True)
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(3))
    snapshot = BufferSnapshot(model)
    for _ in range(2):
        model(torch.randn(4, 3))
        snapshot.take()
        before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        model(torch.full((4, 3), torch.inf))
        snapshot.put_back()
        for name, tensor in model.state_dict().items():
            torch.testing.assert_close(tensor, before[name], rtol=0, atol=0)
