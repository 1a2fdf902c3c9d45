"""Products by NumPy's library are those of torch."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from hpctrain.nn import torch_matmul


@pytest.mark.parametrize("is_faster", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_any_layout_and_type(monkeypatch: pytest.MonkeyPatch, is_faster: bool, dtype: torch.dtype) -> None:
    """Also numbers that lie in one place, such as the gradient of a sum, parts of rows, and none."""
    monkeypatch.setattr(torch_matmul, "is_openblas_faster", lambda: is_faster)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    monkeypatch.setattr(torch_matmul, "_LARGE", 0)
    monkeypatch.setattr(torch_matmul, "_MANY_ROWS", 0)
    a, b = torch.randn(6, 8).to(dtype), torch.randn(8, 5).to(dtype).requires_grad_()
    for one, other in [(a, b), (b.T, a.T), (a[:, ::2], b[::2]), (torch.ones(1).to(dtype).expand(6, 8), b), (a[:0], b)]:
        found = torch_matmul.matmul(one, other)
        assert found.dtype == dtype
        torch.testing.assert_close(found, (one @ other).detach())
    with torch.autocast("cpu", torch.bfloat16):
        assert torch_matmul.matmul(a, b).dtype == torch.bfloat16 or dtype == torch.float64


@pytest.mark.parametrize("bias", [False, True])
@pytest.mark.parametrize("shape", [(3, 4, 300), (2, 300), (300,), (0, 300)])
def test_a_layer_is_that_of_torch(monkeypatch: pytest.MonkeyPatch, bias: bool, shape: tuple[int, ...]) -> None:
    monkeypatch.setattr(torch_matmul, "is_openblas_faster", lambda: True)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    monkeypatch.setattr(torch_matmul, "_LARGE", 0)
    monkeypatch.setattr(torch_matmul, "_MANY_ROWS", 0)
    theirs = torch.nn.Linear(300, 400, bias=bias, dtype=torch.float64)
    ours = torch_matmul.Linear(300, 400, bias=bias, dtype=torch.float64)
    ours.load_state_dict(theirs.state_dict())
    inputs = torch.randn(shape, dtype=torch.float64)
    found = []
    for layer in (ours, theirs):
        x = inputs.clone().requires_grad_()
        outputs = layer(x)
        (outputs * outputs).sum().backward()
        found.append([outputs.detach(), x.grad, *(its.grad for its in layer.parameters())])
    assert type(ours(inputs.requires_grad_()).grad_fn).__name__ == "_LinearBackward"
    torch.testing.assert_close(found[0], found[1], rtol=0, atol=1e-11)


def test_other_processors_keep_the_library_of_torch(tmp_path: Path) -> None:
    (tmp_path / "cpuinfo").write_text("vendor_id : GenuineIntel\n")
    assert not torch_matmul.is_openblas_faster(tmp_path / "cpuinfo")
    assert not torch_matmul.is_openblas_faster(tmp_path / "none")
