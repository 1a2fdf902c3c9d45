"""Simulated ranks: threads of one process that compute in turn, without MPI.

    rank 0   computes ── needs a sum ....................... continues ── ends
    rank 1   ......................  computes ── needs a sum ............... continues ── ends

Only one computes at a time, until it needs a result of the others. So each draws the same random numbers as in a
separate process. If a rank waits for one that has ended, this is detected.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, TypeVar

import torch

from hpctrain.model_parallel.checks.torch_trial_precision import present_autocast
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.torch_support import internals

T = TypeVar("T")


class UnmatchedSumError(Exception):
    """A rank needs a sum with others that have ended, or are in another one."""


def _total(given: list[torch.Tensor | None]) -> torch.Tensor | None:
    """The sum in rank order; None if ranks called different sums."""
    arrays = [its for its in given if its is not None]
    if len(arrays) < len(given) or len({(its.shape, its.dtype) for its in arrays}) > 1:
        return None
    total = arrays[0].clone()
    for its in arrays[1:]:
        total += its
    return total


class SimulatedRanks:
    """A number of simulated ranks, each with its own model.

    Attributes:
        axes: the tensor axis, as seen by each rank.
    """

    def __init__(self, size: int, device: torch.device) -> None:
        """`device`: that of their models."""
        self.axes = [TensorAxis(rank, size, partial(self._sum, rank)) for rank in range(size)]
        self._device = device
        self._turns = [threading.Semaphore(0) for _ in range(size)]
        self._is_over = threading.Semaphore(0)  # signals the end of a rank's turn
        # the operand of the sum that each rank waits for; None: it has ended
        self._given: list[torch.Tensor | None] = [None] * size
        self._total: torch.Tensor | None = None

    def run(self, work: Callable[[int], T]) -> list[T]:
        """The result of `work(rank)` on each rank; raises the exception of the first one that failed."""
        results: dict[int, T] = {}
        errors: dict[int, BaseException] = {}

        def compute(rank: int, autocast: torch.autocast) -> None:
            self._turns[rank].acquire()
            try:
                with self._on_device(), autocast:
                    results[rank] = work(rank)
            except BaseException as error:
                errors[rank] = error
            self._given[rank] = None
            running.remove(rank)
            self._is_over.release()

        running = [*range(len(self.axes))]
        random = self._random()
        threads = [
            threading.Thread(target=compute, args=(rank, present_autocast(self._device)), daemon=True)
            for rank in running
        ]
        for thread in threads:
            thread.start()
        while running:
            for rank in [*running]:
                self._turns[rank].release()
                self._is_over.acquire()
                if rank not in running:  # a daemon that still frees tensors when Python exits aborts the process
                    threads[rank].join()
            self._total = _total(self._given)
        self._set_random(random)
        for _, error in sorted(errors.items()):
            raise error
        return [results[rank] for rank in range(len(self.axes))]

    def run_in_forward_mode(self, work: Callable[[int], T]) -> list[T]:
        """`run`, for work that calls `torch.func.jvp`.

        All threads share its state, which the outermost call removes when it ends: so this thread makes that call.
        """
        results: list[T] = []

        def outermost(x: torch.Tensor) -> torch.Tensor:
            with internals.DisableFuncTorch():
                results.extend(self.run(work))
            return x

        torch.func.jvp(outermost, (torch.zeros(()),), (torch.zeros(()),))
        return results

    def _sum(self, rank: int, own: torch.Tensor) -> torch.Tensor:
        """Sum over all ranks, in rank order."""
        random, self._given[rank] = self._random(), own.detach().clone(memory_format=torch.contiguous_format)
        self._is_over.release()
        self._turns[rank].acquire()
        self._set_random(random)
        if self._total is None:
            raise UnmatchedSumError("other ranks compute something else here")
        return self._total.clone()

    def _on_device(self) -> Any:
        """On a GPU, backward passes must also run in the thread of their rank."""
        if self._device.type != "cuda":
            return nullcontext()
        torch.cuda.set_device(self._device)
        return torch.autograd.set_multithreading_enabled(False)

    def _random(self) -> tuple[torch.Tensor, ...]:
        on_gpu = (torch.cuda.get_rng_state(self._device),) if self._device.type == "cuda" else ()
        return torch.get_rng_state(), *on_gpu

    def _set_random(self, states: tuple[torch.Tensor, ...]) -> None:
        torch.set_rng_state(states[0])
        for state in states[1:]:
            torch.cuda.set_rng_state(state, self._device)
