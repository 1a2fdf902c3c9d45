"""Arrays that a step overwrites before it reads them hold no state. All others may."""

import runpy
import sys
from textwrap import indent

import numpy as np
import pytest

from hpctrain.checks.resume.memory_ranges import MemoryRanges
from hpctrain.checks.resume.scratch_arrays import ScratchArrays

SCRIPT = """
import numpy as np

class Layer:
    def __init__(self):
        self.g, self.v = np.zeros(3), np.zeros(3)
    def zero(self):
        self.g[...] = 0
    def __call__(self, x):
        self.v[...] = 0.9 * self.v + self.g

class Relu:
    def zero(self):
        pass

def gradients(layers):
    return [layer.g for layer in layers]

def backward(x, into):
    if not len(x):
        into.fill(0)
        return
    np.multiply(x, x, out=into)

x, w, g, v, flat = np.ones(3), np.ones(3), np.zeros(3), np.zeros(3), np.zeros(6)
first, second = flat[:3], flat[3:]
gs, vs = [np.zeros(3), np.zeros(3)], [np.zeros(3), np.zeros(3)]
named = {"g": np.zeros(3), "v": np.zeros(3)}
def blend(x, earlier=g):
    return 0.9 * earlier + x
layer = Layer()
layers = [layer, Relu()]
for epoch in range(1):
    # epoch begins
    for step in range(1):
BODY
np.sum(v)
"""

# The code of a step, and the arrays that hold no state.
STEPS = {
    "ellipsis": ("g[...] = 0; g += x; run.step()", "g"),
    "fill": ("g.fill(0); g += x; v *= 0.9; v += g; run.step()", "g"),
    "product with 0": ("g *= 0; g += x; run.step()", "g"),
    "slice": ("g[:] = x; v[:] = 0.9 * v + g; run.step()", "g"),
    "through a temporary": ("g[:] = x; new = 0.9 * v + g; v[:] = new; run.step()", "g"),
    "out": ("np.matmul(np.eye(3), x, out=g); np.add(v, g, out=v); run.step()", "g"),
    "out of a view": ("np.matmul(np.eye(3), x[:, None], out=g.reshape(3, 1)); run.step()", "g"),
    "ring of a list": ("gs[step % 2][:] = x; w -= gs[0] + gs[1]; run.step()", ""),
    "slices of a history": ("flat[step : step + 1] = 1; flat[5 - step : 6 - step] = 1; w -= flat[:3]; run.step()", ""),
    "reset in a handler": ("try: pass\nexcept OSError: g.fill(0)\ng += x; run.step()", ""),
    "reset in a loop without rounds": ("for _ in range(epoch): g.fill(0)\ng += x; run.step()", ""),
    "default argument": ("g[:] = blend(x); run.step()", ""),
    "masked out": ("np.add(x, x, out=g, where=x > 1); run.step()", ""),
    "copy": ("np.copyto(g, x); run.step()", "g"),
    "after the step": ("g += x; w -= g; run.step()\ng[...] = 0", "g"),
    "previous value": ("w -= g; g[:] = x; run.step()", ""),
    "accumulated over steps": ("if step % 4 == 0: g[:] = 0\ng += x; run.step()", ""),
    "both branches": ("if step: g[:] = 0\nelse: g[:] = x\nw -= g; run.step()", "g"),
    "best weights": ("if step: v[:] = w\nrun.step()", ""),
    "zeroed in each epoch": ("g += x; run.step()", ""),
    "flat buffer": ("flat[:] = 0; first += x; second += x; run.step()", "flat first second"),
    "its views": ("first[:] = x; second.fill(1); run.sum(flat); run.step()", "flat first second"),
    "one of its views": ("first[:] = x; w -= first; second += x; run.step()", "first"),
    "packed": ("flat[:3] = x; flat[3:] = x; run.all_reduce(flat); run.step()", "flat first second"),
    "packed in a loop": ("for i in (0, 3): flat[i : i + 3] = x\nrun.all_reduce(flat); run.step()", "flat first second"),
    "ring buffer": ("flat[step : step + 3] = x; run.step()", ""),
    "history": ("flat[step] = 1; run.step()", ""),
    "receive buffer": ("run.Allreduce(x, [g, 'double']); w -= g; run.step()", "g"),
    "in place": ("run.Allreduce(run.IN_PLACE, g); run.step()", ""),
    "list": ("for a in gs: a[...] = 0\nfor a, b in zip(gs, vs): b[:] = 0.9 * b + a\nrun.step()", "gs"),
    "list by index": ("for i in range(2): gs[i][:] = x; vs[i] += gs[i]\nrun.step()", "gs"),
    "pairs": ("for i, (a, b) in enumerate([(g, v)]): a.fill(0); b += a\nrun.step()", "g"),
    "dict": ("for a in named.values(): a.fill(0)\nrun.step()", "named named['g'] named['v']"),
    "entry": ("named['g'].fill(0); named['v'] += named['g']; run.step()", "named['g']"),
    "methods": ("for one in layers: one.zero()\nlayer(x); run.step()", "layer.g"),
    "some layers": ("for one in layers:\n    if hasattr(one, 'g'): one.g.fill(0)\nlayer(x); run.step()", "layer.g"),
    "result of a function": ("for a in gradients(layers[:1]): a.fill(0)\nlayer(x); run.step()", "layer.g"),
    "argument": ("backward(x, g); w -= g; run.step()", "g"),
    "read by unknown code": ("repr(layers); layer.zero(); run.step()", ""),
}
ARRAYS = "w g v flat first second gs vs named named['g'] named['v'] layer.g layer.v"


class Run:
    """Its other methods stand for those of libraries."""

    def __init__(self):
        self.scratch = None
        self.step = lambda: self._look(sys._getframe(1))
        self.sum = self.all_reduce = self.Allreduce = self.IN_PLACE = lambda *_: None

    def _look(self, frame):
        arrays = ScratchArrays([frame])
        self.scratch = {name for name in ARRAYS.split() if arrays.is_scratch(eval(name, frame.f_globals))}


@pytest.mark.parametrize("case", STEPS)
def test_only_overwritten_arrays_are_scratch(tmp_path, case):
    step, expected = STEPS[case]
    source = SCRIPT.replace("BODY", indent(step, " " * 8))
    if case == "zeroed in each epoch":
        source = source.replace("# epoch begins", "g[:] = 0")
    (tmp_path / "script.py").write_text(source)
    run = Run()
    runpy.run_path(str(tmp_path / "script.py"), {"run": run}, "__main__")
    assert run.scratch == {*expected.split()}


def test_views_cover_their_array_only_together():
    flat = np.zeros(6)
    assert MemoryRanges([flat]).covers(flat[2:4].reshape(2, 1))
    assert MemoryRanges([flat[3:], flat[:3]]).covers(flat)
    assert not MemoryRanges([flat[4:], flat[:3]]).covers(flat)
    assert not MemoryRanges([flat[:3]]).overlaps(flat[3:])
