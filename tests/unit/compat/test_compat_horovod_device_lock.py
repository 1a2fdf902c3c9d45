"""Process sets take turns on a GPU, also if one thread runs all of them."""

import threading

from hpctrain.comm.background import BackgroundTask, Condition
from hpctrain.compat.horovod.device_lock import DeviceLock


def test_a_set_of_one_rank_lets_the_holder_go_on():
    lock, has_answer, queued, tries = DeviceLock(), threading.Event(), [], []

    def with_another_rank(text):
        yield Condition(has_answer.is_set)
        return [text, "yes"]

    def alone(text):
        tries.append(text)
        assert len(tries) < 100, "the thread never returns to the holder"
        yield from ()
        return [text]

    holder = BackgroundTask(lock.run(0, with_another_rank, lambda: queued.append(0)))
    single = BackgroundTask(lock.run(1, alone, lambda: queued.append(1)))
    assert not holder.test()
    assert not single.test()
    has_answer.set()
    holder.wait()
    single.wait()
    assert queued == [0, 1]
