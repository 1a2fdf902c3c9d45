"""On torch's tensors and on CuPy's arrays (the stand-in), compressors compute what they do on NumPy's."""

from __future__ import annotations

from typing import Any

import cupy
import numpy as np
import pytest
import torch

from hpctrain.arrays.library import on_host
from hpctrain.compress.build import build_compressor
from hpctrain.compress.error_feedback import ErrorFeedback

NAMES = ["none", "fp16", "bf16", "int8", "sign", "top_k", "random_k", "powersgd"]
pytestmark = pytest.mark.parametrize("convert", [torch.tensor, cupy.asarray], ids=["torch", "cupy"])


def feedback_for(name: str, values: np.ndarray, convert: Any = np.array) -> ErrorFeedback:
    places = [(3, (30, 40))] if len(values) > 1203 else []
    compressor = build_compressor(name, dtype=values.dtype, parameters=places)
    compressor.move_to(convert(values))
    return ErrorFeedback(compressor, len(values), values.dtype, convert(values))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(("length", "dtype"), [(0, "float32"), (1, "float64"), (2048, "float32"), (2101, "float64")])
def test_payloads_and_errors_are_those_of_numpy(convert: Any, name: str, length: int, dtype: str) -> None:
    gradients = np.random.default_rng(0).normal(size=(3, length)).astype(dtype)
    device, host = feedback_for(name, gradients[0], convert), feedback_for(name, gradients[0])
    for gradient in gradients:
        expected, decoded_on_host = np.zeros((2, length), dtype)
        found, payload = convert(expected), device.encode(convert(gradient))
        host.compressor.add(host.encode(gradient), expected, 0.5)
        host.compressor.add(on_host(payload), decoded_on_host, 0.5)
        device.compressor.add(payload, found, 0.5)
        np.testing.assert_allclose(on_host(found), expected, atol=1e-5)
        np.testing.assert_allclose(decoded_on_host, expected, atol=1e-5)
    np.testing.assert_allclose(device.state()["residual"], host.state()["residual"], atol=1e-5)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("bad", [np.nan, -np.inf])
def test_what_is_not_finite_arrives_and_leaves_no_trace(convert: Any, name: str, bad: float) -> None:
    gradient = np.random.default_rng(0).normal(size=1500).astype("float32")
    feedback, total = feedback_for(name, gradient, convert), convert(0 * gradient)
    feedback.encode(convert(gradient))
    before = {key: array.copy() for key, array in feedback.state().items() if key != "step"}
    gradient[77] = bad
    feedback.compressor.add(feedback.encode(convert(gradient)), total)
    assert not np.isfinite(on_host(total)).all()
    for _ in range(2):
        np.testing.assert_equal({key: feedback.state()[key] for key in before}, before)
        feedback.skip_step()


def test_fp16_sends_large_numbers_at_once(convert: Any) -> None:
    gradient = np.array([1e5, -7e4, 1], "float32")
    feedback = feedback_for("fp16", gradient, convert)
    feedback.encode(convert(gradient))
    assert feedback.state()["residual"].tolist() == [1e5 - 99840, 70144 - 7e4, 0]


def test_random_k_does_not_decode_a_payload_of_another_step(convert: Any) -> None:
    compressor, total = feedback_for("random_k", np.ones(300), convert).compressor, convert(np.zeros(300))
    first, _ = (compressor.encode(convert(np.ones(300))) for _ in range(2))
    compressor.add(first, total)
    assert np.isnan(on_host(total)).sum() == 3


def test_autocast_does_not_round_the_products_of_powersgd(convert: Any) -> None:
    gradient = np.random.default_rng(0).normal(size=1500).astype("float32")
    plain, autocast = (feedback_for("powersgd", gradient, convert) for _ in range(2))
    plain.encode(convert(gradient))
    with torch.autocast("cpu"):
        autocast.encode(convert(gradient))
    np.testing.assert_equal(autocast.state(), plain.state())
