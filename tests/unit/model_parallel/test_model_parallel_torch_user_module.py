"""Of a model of one's own that is cut into stages whose layers are divided, a rank holds its part only."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import resource, numpy, torch
from hpctrain import column, row
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.parallelize import split_model
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_init, stand_in
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.model_parallel.torch_user_module import LoopModule
from hpctrain.job.settings import Parallel

WIDTH, DEPTH, RANKS = 2000, 8, 4
torch.set_num_threads(1)

def make():
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(DEPTH)))
    placements = {str(its): row() if its % 2 else column() for its in range(DEPTH)}
    model.tensor_placements = lambda: placements
    return model

axis = TensorAxis(1, RANKS, lambda array: array)
inputs = numpy.random.default_rng(0).normal(size=(2, WIDTH)).astype("float32")
model = deferred_init(make)
stand_in(model)
module = LoopModule(model, torch.from_numpy(inputs), None, (), Parallel(), 0)
module._guarding = lambda axes: {}
blocks = split_model(module, ModelAxes(tensor=axis, num_stages=2))
stage_bytes, pages = 4 * DEPTH * WIDTH**2, int(open("/proc/self/statm").read().split()[5])
limit = pages * resource.getpagesize() + int(0.7 * stage_bytes)
resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
copy = blocks._split_copy(print).build({0: range(1)}).model
stage = blocks.build({0: range(DEPTH)}).model
assert copy.get_submodule("0").weight.shape == stage.get_submodule("0").weight.shape == (WIDTH // RANKS, WIDTH)
try:
    torch.ones(stage_bytes // 4)
except RuntimeError:
    print("a stage does not fit")
"""


@pytest.mark.slow
def test_a_stage_is_never_whole() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.stdout == "a stage does not fit\n", done.stderr
