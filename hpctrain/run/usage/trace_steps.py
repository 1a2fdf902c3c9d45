"""Reads from one rank's trace of torch's profiler how long its steps communicate without computing."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

END_OF_STEP = "end of step "
"""With the number of a step, the name of the event that follows it."""
_COLLECTIVE_OF_HOST = re.compile(r"(gloo|mpi|ucc|hpctrain):\w")  # "nccl:all_reduce" only launches a kernel
_COLLECTIVE_KERNEL = re.compile(r"(void )?(nccl|rccl|msccl)\w*Kernel")
_MICROSECOND = 1e-6
_MOST_METRICS = 8  # elements of a vector that is taken for losses and counts

_Events = Sequence[Mapping[str, Any]]


def steps_of(events: _Events, *, on_gpu: bool) -> dict[int, tuple[float, float]]:
    """For each step between two marks its seconds, and those of communication that computing does not hide."""
    annotations, kernels = _of_kind(events, "user_annotation"), _of_kind(events, "kernel")
    marks = [event for event in annotations if event["name"].startswith(END_OF_STEP)]
    if not marks or (on_gpu and not kernels):  # a site may forbid the profiling of GPUs
        return {}
    collectives = [event for event in annotations if _COLLECTIVE_OF_HOST.match(event["name"])]
    collectives += [kernel for kernel in kernels if _COLLECTIVE_KERNEL.match(kernel["name"])]
    work: _Events = [kernel for kernel in kernels if not _COLLECTIVE_KERNEL.match(kernel["name"])]
    work = work or _work_of_thread(events, marks[0]["tid"])

    steps = {}
    for mark, (start, end) in zip(marks[1:], pairwise(_ends(marks, kernels, events)), strict=True):
        exposed = max(0.0, _covered([*work, *collectives], start, end) - _covered(work, start, end))
        steps[int(mark["name"].removeprefix(END_OF_STEP))] = (end - start) * _MICROSECOND, exposed * _MICROSECOND
    return steps


def has_tensor_messages(events: _Events) -> bool:
    """Whether a collective may have carried more than a few metrics. Without recorded shapes, any may have."""
    for event in _of_kind(events, "user_annotation", "kernel"):
        name = event["name"]
        if name.endswith(":barrier") or not (_COLLECTIVE_OF_HOST.match(name) or _COLLECTIVE_KERNEL.match(name)):
            continue
        shapes = event.get("args", {}).get("Input Dims")
        if not shapes or any(len(shape) > 1 or sum(shape) > _MOST_METRICS for shape in shapes):
            return True
    return False


def _of_kind(events: _Events, *kinds: str) -> _Events:
    return sorted((event for event in events if event.get("cat") in kinds), key=lambda event: event["ts"])


def _work_of_thread(events: _Events, thread: int) -> _Events:
    """Its operators, without those that call a collective: they may wait for it, as the hooks of FSDP do."""
    operators = [event for event in _of_kind(events, "cpu_op") if event["tid"] == thread]
    calls = [event["ts"] for event in operators if "c10d" in event["name"]]
    return [event for event in operators if bisect_left(calls, event["ts"]) == bisect_left(calls, _end(event))]


def _ends(marks: _Events, kernels: _Events, events: _Events) -> list[float]:
    """The host runs ahead of its GPU, so a step lasts until the kernels that it has launched are done."""
    done = {kernel["args"]["correlation"]: _end(kernel) for kernel in kernels}
    launches = _of_kind(events, "cuda_runtime", "cuda_driver")
    ends = []
    for mark in marks:
        of_kernels = (done.get(launch["args"]["correlation"], 0) for launch in launches if launch["ts"] < mark["ts"])
        ends.append(max([mark["ts"], *of_kernels]))
    return ends


def _covered(events: _Events, start: float, end: float) -> float:
    """The time between `start` and `end` in which at least one of them runs."""
    total, reached = 0.0, start
    for first, last in sorted((event["ts"], min(_end(event), end)) for event in events):
        total += max(0.0, last - max(first, reached))
        reached = max(reached, last)
    return total


def _end(event: Mapping[str, Any]) -> float:
    return float(event["ts"] + event["dur"])
