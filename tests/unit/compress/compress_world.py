"""Compressors over the real collectives, in a world whose ranks are threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from support.threads_world import run

from hpctrain.collectives.all_gather import all_gather_steps
from hpctrain.collectives.all_reduce.ring import ring_steps
from hpctrain.collectives.all_to_all import all_to_all_steps
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.communicator import run as run_steps
from hpctrain.comm.operation import Op
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter
from hpctrain.compress.build import build_compressor
from hpctrain.compress.compressor import Compressor
from hpctrain.compress.error_feedback import ErrorFeedback

LOSSY = ["fp16", "bf16", "int8", "sign", "top_k", "random_k", "powersgd", "powersgd bf16"]
NAMES = ["none", *LOSSY]
LENGTHS = [0, 1, 7, 8, 255, 256, 257, 1023, 1024, 1025, 2500]


class Rings:
    """Implements `Ranks` as a synchroniser would, and counts bytes."""

    def __init__(self, comm: Communicator) -> None:
        self.traffic = TrafficCounter()
        self._comm = MeteredCommunicator(comm, self.traffic)
        self.rank = comm.rank
        self.size = comm.size

    def mean(self, array: np.ndarray) -> Steps[None]:
        return ring_steps(self._comm, array, Op.MEAN)

    def all_gather(self, parts: Sequence[np.ndarray]) -> Steps[None]:
        return all_gather_steps(self._comm, [[part] for part in parts])

    def all_to_all(self, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray]) -> Steps[None]:
        return all_to_all_steps(self._comm, outgoing, incoming)


def build(name: str, length: int, dtype: str = "float32", **settings: float) -> Compressor:
    """With a matrix in the middle of the bucket, if it is long enough."""
    parameters = [(0, (length,))] if length < 1000 else [(3, (20, 30)), (603, (length - 603,))]
    name, _, precision = name.partition(" ")
    usual = {"dtype": np.dtype(dtype), "ratio": 0.05, "parameters": parameters, "seed": 3}
    return build_compressor(name, precision=precision or "full", **(usual | settings))


def averages(make: Callable[[], Compressor], steps: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray, int]:
    """Each step an array (ranks, length): with error feedback, the means (steps, ranks, length), the last residuals
    (ranks, length), and the bytes that all ranks together sent."""

    def work(comm: Communicator) -> tuple[np.ndarray, np.ndarray, int]:
        ranks = Rings(comm)
        feedback = ErrorFeedback(make(), steps[0].shape[1], steps[0].dtype)
        means = [step[comm.rank].copy() for step in steps]
        for mean in means:
            run_steps(feedback.average(mean, ranks))
        return np.array(means), feedback.state()["residual"], ranks.traffic.bytes_sent

    found = run(steps[0].shape[0], work)
    means, residuals, num_bytes = zip(*found, strict=True)
    return np.stack(means, axis=1), np.array(residuals), sum(num_bytes)


def gradients(*shape: int, seed: int = 0, dtype: str = "float32") -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(shape).astype(dtype)


def decoded(compressor: Compressor, values: np.ndarray) -> np.ndarray:
    target = np.zeros_like(values)
    compressor.add(compressor.encode(values), target)
    return target
