"""The times of a GPU that runs behind its host."""

import pytest
from manual_clock import Now

from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.layout.schedules.instructions import Backward, Forward
from hpctrain.run.timing.step_timer import StepTimer


class QueuedGpu:
    """An event is the time at which it is reached."""

    def __init__(self, now: Now) -> None:
        self.now, self.busy_until = now, 0.0

    def queue(self, seconds: float) -> float:
        self.busy_until = max(self.busy_until, self.now.seconds) + seconds
        return self.busy_until

    def synchronize(self) -> None:
        self.now.seconds = self.queue(0)

    def stream(self) -> None:
        return None

    def record(self, stream: None) -> float:
        return self.queue(0)

    def has_reached(self, event: float) -> bool:
        return event <= self.now.seconds

    def seconds(self, first: float, second: float) -> float:
        assert self.has_reached(second), "CUDA refuses"
        return second - first


@pytest.mark.parametrize(("reading", "exposed"), [(1, 0), (7, 4)])
def test_a_step_is_divided_as_the_gpu_has_spent_it(now: Now, reading: int, exposed: int) -> None:
    gpu, traffic = QueuedGpu(now), TrafficCounter()
    timer = StepTimer(traffic)
    with timer.following(gpu):
        for _ in range(3):
            with timer.section("data"):
                now.seconds += reading  # during the update of the step before
            with timer.section("compute"):
                gpu.queue(10)
            with timer.section("optimizer"):
                with traffic.timed():
                    now.seconds += 2  # during the passes
                with traffic.device_wait():
                    gpu.queue(5)
                gpu.synchronize()
            with traffic.timed():
                now.seconds += 1
            with timer.section("optimizer"):
                gpu.queue(3)
            seconds = timer.end_step()
    assert seconds == pytest.approx({"compute": 10, "communication": 6, "optimizer": 3, "data": exposed, "other": 0})


def test_earlier_work_is_forgotten_and_a_host_that_runs_ahead_has_its_wall_time(now: Now) -> None:
    gpu, timer = QueuedGpu(now), StepTimer(TrafficCounter())
    with timer.following(gpu):
        with timer.section("data"):
            now.seconds += 50
        assert timer.restart() == 50
        gpu.queue(9)
        now.seconds += 2
        assert timer.end_step() == {"compute": 2, "communication": 0, "optimizer": 0, "data": 0, "other": 0}


def test_passes_and_bubble_are_those_of_the_gpu(now: Now) -> None:
    gpu, traffic = QueuedGpu(now), TrafficCounter()
    timer, passes = StepTimer(traffic), [Forward(0, 0), Backward(0, 0)]
    with timer.following(gpu):
        for _ in timer.passes.timed(passes):
            with traffic.device_wait():
                gpu.queue(2)
            gpu.queue(5)
        gpu.synchronize()
        timer.passes.end_step()
    assert timer.passes.newest[0] == [(passes[0], 102, 107), (passes[1], 109, 114)]
    assert timer.passes.waits[0] == (14, 4)
