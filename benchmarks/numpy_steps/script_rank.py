"""One rank of an example: `SCRIPT WIDTH EPOCHS OUT`.

The examples have no clock. In both, `backward` calls `np.exp` once, so the times of these calls show the steps.
"""

from __future__ import annotations

import runpy
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.machine import ROOT
from benchmarks.harness.samples import Sample, append_samples

STEPS_PER_EPOCH = 12
LEAST_ACCURACY = 0.5  # guessing gives 0.1


def main(script: str, width: str, epochs: str, out: str) -> None:
    """Rank 0 writes the sample."""
    times = []
    exp = np.exp

    def timed_exp(x: Any) -> Any:
        if sys._getframe(1).f_code.co_name == "backward":
            times.append(time.perf_counter())
        return exp(x)

    # An epoch before the timed ones warms up, and the first step of an epoch after them stops the clock.
    num_epochs = int(epochs) + 2
    sys.argv = [str(ROOT / "examples" / f"{script}.py"), "--width", width, "--epochs", str(num_epochs)]
    if script == "numpy_loop":
        sys.argv += ["--dir", str(Path(out).with_name("run"))]
    np.exp = timed_exp  # type: ignore[assignment]
    variables = runpy.run_path(sys.argv[0], run_name="__main__")
    np.exp = exp

    accuracy = (variables["forward"](variables["images"])[1].argmax(1) == variables["labels"]).mean()
    if len(times) != num_epochs * STEPS_PER_EPOCH or accuracy < LEAST_ACCURACY:
        sys.exit(f"{script} has made {len(times)} steps in {num_epochs} epochs, and has the accuracy {accuracy:.2f}")
    seconds = (times[-STEPS_PER_EPOCH] - times[STEPS_PER_EPOCH]) / (int(epochs) * STEPS_PER_EPOCH)

    from mpi4py import MPI  # only now, because each script starts MPI in its own way

    slowest = max(MPI.COMM_WORLD.allgather(seconds))
    if MPI.COMM_WORLD.rank == 0:
        append_samples(Path(out), [Sample({"case": f"script, width {width}"}, script, 0, slowest)])


if __name__ == "__main__":
    main(*sys.argv[1:])
