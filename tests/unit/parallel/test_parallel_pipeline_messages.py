"""Messages between stages: arrays of any kind, after one header; and what is told of a stage that waits."""

from __future__ import annotations

import numpy as np
import pytest
from support.threads_world import run

from hpctrain import Group
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import ModelError
from hpctrain.layout.schedules.instructions import Activation, Gradient
from hpctrain.parallel.messages.stage_messages import StageMessages


def test_a_waiting_stage_says_for_what_in_the_words_of_the_schedule() -> None:
    activations, gradients = np.arange(12, dtype=np.float32).reshape(3, 4), np.ones((2, 4), np.float32)

    def stage(comm: Communicator) -> list[str]:
        group = Group(comm)
        messages = StageMessages(group)
        if group.rank == 0:
            messages.send(Activation(4, 7), activations, 3, 1)
            arrival = messages.receive(Gradient(4, 6), 2, 1, np.empty)
            np.testing.assert_array_equal(arrival.wait(), gradients)
        else:
            arrival = messages.receive(Activation(4, 7), 3, 0, np.empty)
            np.testing.assert_array_equal(arrival.wait(), activations)
            messages.send(Gradient(4, 6), gradients, 2, 0)
        messages.finish()
        messages.close()
        return [record.name for record in group.calls.recorder.log().records if "micro-batch" in record.name]

    assert run(2, stage, rendezvous=True) == [
        ["wait for the gradients of chunk 4, micro-batch 6, from rank 1"],
        ["wait for the activations of chunk 4, micro-batch 7, from rank 0"],
    ]


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 2, 0), (0, 2, 1)])
def test_an_array_lies_in_memory_as_it_did_before(order: tuple[int, ...]) -> None:
    """Sums go through the numbers in that order, so their bits are those of one rank; also after one with a gap."""
    shape = tuple((4, 3, 5)[axis] for axis in order)
    sent = np.arange(60.0).reshape(shape).transpose(np.argsort(order))

    def stage(comm: Communicator) -> None:
        messages = StageMessages(Group(comm))
        for number, array in enumerate((sent, sent[::2], sent[:1])):
            if comm.rank == 0:
                messages.send(Activation(0, number), array, len(array), 1)
            else:
                found = messages.receive(Activation(0, number), len(array), 0, np.empty).wait()
                np.testing.assert_array_equal(found, array)
                assert found.transpose(order).flags.c_contiguous
        messages.finish()
        messages.close()

    run(2, stage)


@pytest.mark.parametrize("shape", [(12,), (2, 6), ()])
def test_activations_without_a_row_for_each_sample_are_refused(shape: tuple[int, ...]) -> None:
    """The other stage would take what is missing from memory that nobody has written."""
    with pytest.raises(
        ModelError, match=r"samples on the first axis: part 0 .* for 3 samples\. Use another parallel.cut"
    ):
        run(2, lambda comm: StageMessages(Group(comm)).send(Activation(0, 0), np.zeros(shape), 3, 1 - comm.rank))
