"""What a steady step of replicas costs the host: calls of Python, launches, and meetings with other hosts."""

from __future__ import annotations

import gc
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.collectives.call_watchers import announce
from hpctrain.collectives.group import Group
from hpctrain.parallel.registry import DistributedModel, synchronizer_of

pytestmark = pytest.mark.mpi(min_size=2)
PACKAGE = str(Path(hpctrain.__file__).parent)


class CallCounter:
    """A profile function. It counts the calls that the package makes, except while it waits for other hosts."""

    def __init__(self):
        self.num_calls = 0
        self._skipped = None

    def __call__(self, frame, event, _):
        if event == "call" and self._skipped is None:
            self.num_calls += frame.f_back is not None and frame.f_back.f_code.co_filename.startswith(PACKAGE)
            # The calls of the last two depend on the models that other tests have left.
            if frame.f_code in (Group.all_reduce.__code__, announce.__code__, DistributedModel.first_of.__code__):
                self._skipped = frame
        elif event == "return" and frame is self._skipped:
            self._skipped = None


def steady_step(group, device, depth, settings):
    """Returns its calls, launches and meetings. Each layer has two parameters and one bucket."""
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(depth))).to(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
    hpctrain.distribute(model, optimizer, group=group, bucket_bytes=80, **settings)
    transport, inputs = synchronizer_of(model, "").plan.transport, torch.ones(1, 4, device=device)
    for _ in range(3):
        counter, launches, meetings = CallCounter(), transport.num_collectives, group.calls.number
        gc.disable()
        sys.setprofile(counter)
        try:
            with torch.autograd.set_multithreading_enabled(False):
                optimizer.zero_grad()
                model(inputs).sum().backward()
                optimizer.step()
        finally:
            sys.setprofile(None)
            gc.enable()
    counts = counter.num_calls, transport.num_collectives - launches, group.calls.number - meetings
    hpctrain.close(model)
    return counts


@pytest.mark.parametrize(("settings", "calls_per_layer", "meetings"), [({}, 65, 1), ({"read_gradients": False}, 92, 1)])
def test_host_work_is_linear_in_the_depth(group, device, settings, calls_per_layer, meetings):
    gc.collect()  # hooks look at the models of earlier tests, which must not vanish between the counts
    depths = 2, 6, 10
    counts = [steady_step(group, device, depth, settings) for depth in depths]
    assert [step[1:] for step in counts] == [(depth, meetings) for depth in depths]
    shallow, middle, deep = (step[0] for step in counts)
    assert deep - middle == middle - shallow <= 4 * calls_per_layer
