"""One rank of the benchmark: `MESH PEER LAYERS REPEATS FOLDER`."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist

import hpctrain
from benchmarks.harness.measure import in_turns
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.host_overhead.steps import Step, narrow_llama, with_hpctrain, with_torch
from hpctrain.collectives.device.torch_backend import TorchGloo
from hpctrain.collectives.node_barrier import NodeBarrier

WARM_UP, STEPS = 3, 7


class WorkClock:
    """The processor time of this thread, without hpctrain's polling. Gloo's waits sleep, so they take none."""

    def __init__(self) -> None:
        self._polled = 0.0
        for owner, name in (NodeBarrier, "_wait_for"), (import_module("hpctrain.comm.mpi"), "_wait"):
            setattr(owner, name, self._not_counted(getattr(owner, name)))

    def _not_counted(self, wait: Callable[..., Any]) -> Callable[..., Any]:
        def timed_wait(*args: Any) -> Any:
            start = time.thread_time()
            result = wait(*args)
            self._polled += time.thread_time() - start
            return result

        return timed_wait

    def seconds_of(self, step: Step) -> float:
        """Make one step."""
        self._polled = 0.0
        start = time.thread_time()
        step()
        return time.thread_time() - start - self._polled


def main(mesh: str, peer: str, layers: str, repeats: str, folder: str) -> None:
    """Rank 0 writes the samples."""
    torch.set_flush_denormal(True)  # without real collectives, buffers hold arbitrary numbers
    world = hpctrain.init(device_path="gloo")
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=world.rank, world_size=world.size)
    import_module("torch.testing._internal.distributed.fake_pg")  # registers the backend
    fake_group = dist.new_group(backend="fake")
    fake = fake_group._get_backend(torch.device("cpu"))
    devices = dist.DeviceMesh.from_group(fake_group, "cpu")
    clock = WorkClock()
    gc.freeze()

    for repeat, contender in in_turns(["hpctrain", peer], int(repeats)):
        model = narrow_llama(int(layers))
        step = with_torch(model, mesh, devices) if contender == peer else with_hpctrain(model, mesh)
        gc.collect()
        with (
            patch.object(TorchGloo, "_start", lambda _, call, *args: getattr(fake, call.__name__)(*args)),
            patch("hpctrain.parallel.checks.agreement._finite", lambda total: 0.0),  # the replicas drift apart
        ):
            seconds = [clock.seconds_of(step) for _ in range(WARM_UP + STEPS)]
        if contender != peer:
            hpctrain.close(model)  # so the peer runs on an unchanged torch
        slowest = max(world.comm.gather_objects(median(seconds[WARM_UP:])))
        if world.rank == 0:
            case = {"mesh": mesh, "layers": layers}
            append_samples(Path(folder, "samples.jsonl"), [Sample(case, contender, repeat, slowest)])
    # If DDP held the last reference to its group, Gloo's destructor would keep the GIL, and could wait for ever.
    del model, step
    gc.collect()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
