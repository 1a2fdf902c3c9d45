"""Which steps of an unchanged script are profiled, and what is read from their trace."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.run.timing import step_timer
from hpctrain.run.usage.trace_steps import has_tensor_messages, steps_of


def event(kind, name, start, end, thread=1, **args):
    return {"cat": kind, "name": name, "ts": start * 1e6, "dur": (end - start) * 1e6, "tid": thread, "args": args}


def kernel(name, launch, start, end):
    return [
        event("cuda_runtime", "cudaLaunchKernel", launch, launch, correlation=launch),
        event("kernel", name, start, end, correlation=launch),
    ]


MARKS = [event("user_annotation", f"end of step {step}", 10 * step, 10 * step) for step in range(3)]


@pytest.mark.parametrize("backend", ["gloo", "hpctrain"])
def test_only_the_operators_of_the_training_thread_hide_collectives(backend):
    events = [
        *MARKS,
        event("cpu_op", "aten::mm", 0, 4),
        event("user_annotation", f"{backend}:all_reduce", 2, 7, thread=2),
        event("user_annotation", f"{backend}:broadcast", 6, 8, thread=3),  # of another group
        event("user_annotation", "hpctrain::attention 8", 8, 10),
        event("cpu_op", "RegisterPostBackwardFunctionBackward", 11, 19),
        event("cpu_op", "c10d::_allgather_base_", 12, 13),
        event("user_annotation", f"{backend}:all_gather", 12, 18, thread=2),
        event("cpu_op", "aten::copy_", 17, 18, thread=2),
    ]
    assert steps_of(events, on_gpu=False) == {1: (10, 4), 2: (10, 6)}
    assert steps_of(events, on_gpu=True) == {}


def test_a_loader_inside_of_a_trainer_counts_once(monkeypatch):
    now = 0
    monkeypatch.setattr(step_timer, "time", SimpleNamespace(perf_counter=lambda: now))
    timer = step_timer.StepTimer(TrafficCounter())
    with timer.section("data"), timer.section("data"):
        now = 3
    now = 4
    seconds = timer.end_step()
    assert (seconds["data"], seconds["other"]) == (3, 1)


def test_kernels_belong_to_the_step_that_has_launched_them():
    events = [
        *MARKS,
        event("gpu_user_annotation", "end of step 1", 3, 4),
        event("user_annotation", "nccl:all_reduce", 0, 2),
        event("cpu_op", "aten::item", 13, 20),
        *kernel("gemm", 1, 2, 15),
        *kernel("ncclDevKernel_AllReduce_Sum_f32_RING_LL", 2, 12, 22),
        *kernel("gemm", 11, 22, 30),
        *kernel("ncclKernel_SendRecv", 12, 23, 29),
    ]
    assert steps_of(events, on_gpu=True) == {1: (22, 7), 2: (8, 0)}


@pytest.mark.parametrize(
    ("kind", "name", "shapes", "expected"),
    [
        ("user_annotation", "gloo:all_reduce", [[]], False),
        ("user_annotation", "gloo:all_reduce", [[3]], False),
        ("user_annotation", "gloo:barrier", None, False),
        ("user_annotation", "gloo:all_reduce", [[9]], True),
        ("user_annotation", "gloo:recv", [[4, 1]], True),
        ("user_annotation", "hpctrain:all_reduce", [], True),
        ("kernel", "ncclDevKernel_AllReduce", None, True),
    ],
)
def test_metrics_are_told_from_gradients_and_activations(kind, name, shapes, expected):
    assert has_tensor_messages([*MARKS, event(kind, name, 1, 2, **{"Input Dims": shapes})]) == expected


@pytest.mark.parametrize(
    ("limit", "planned", "made", "profiled", "timed"),
    [
        (12, 0, 12, [10, 11, 12], [4, 5, 6, 7, 8]),
        (12, 0, 10, [10], [4, 5, 6, 7, 8]),
        (99, 9, 9, [8, 9], [4, 5, 6]),
        (99, 0, 12, [6, 7, 8], [4, 10, 11, 12]),
        (0, 0, 12, [6, 7, 8], [4, 10, 11, 12]),
        (5, 0, 5, [], [4, 5]),
    ],
)
def test_profiled_steps_are_not_timed(tmp_path, monkeypatch, limit, planned, made, profiled, timed):
    monkeypatch.setenv("HPCTRAIN_SETTINGS", f"run.dir={tmp_path} run.count_flops=true training.max_steps={limit}")
    monkeypatch.setattr("hpctrain.run.transaction.OPENED", set())
    with AdoptedRun("script") as run:
        monkeypatch.setattr(run.timer, "end_step", lambda: {"data": 0.0, "other": run.num_steps})
        run.begin_training(total_steps=planned)
        for _ in range(made):
            run.count_step({})
        run.finish(is_stopped=False)
    assert [step["step"] for step in run.summary.get("profiled_steps", [])] == profiled
    with np.load(run.run_dir.steps) as steps:
        assert steps["other"][:, 0].tolist() == timed
