"""`RehearsalRecorder`: writes down each step of a rehearsed run, and stops and ends the run as it is ordered."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable, Mapping
from math import isnan
from typing import TYPE_CHECKING, Any
from zlib import crc32

from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.arrays.nest import arrays_in
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.parallel.registry import distributed_models
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.reporters.reporter import StepRecord
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.service import Service
from hpctrain.services.recording.draw_watch import DrawWatch
from hpctrain.services.recording.state_probe import StateProbe

if TYPE_CHECKING:
    from hpctrain.run.run_state import RunState
    from hpctrain.services.recording.torch_control import ControlPatches


class RehearsalRecorder(Service):
    """`rehearsal/recording.py` reads its lines, and describes their entries."""

    observes_steps = True

    def __init__(self, run: RunState, orders: RehearsalOrders) -> None:
        self._run = run
        self._orders = orders
        self._job: Synchronizer | None = None
        self._samples: set[int] = set()  # the checksums of those in the newest batch
        self._draws: DrawWatch | None = None  # since the newest batch or step
        self._control: ControlPatches | None = None
        if orders.is_control:
            from hpctrain.services.recording import torch_control

            self._control = torch_control.ControlPatches(self._is_training)
        self._write("open", {})
        if run.is_adopted:  # it may never make a step
            self._write("facts", {"trainer": "torch"})

    def close(self) -> None:
        """The run has ended, in whatever way."""
        self._write("close", {"status": self._run.summary.get("status")})
        if self._draws:
            self._draws.close()
        if self._control:
            self._control.close()

    def on_job(self, synchronizer: Synchronizer) -> None:
        """See `Service`."""
        self._job = synchronizer

    def on_batch(self, data: Any, num_samples: int) -> None:
        """See `Service`."""
        arrays = [array for array in arrays_in(data) if array.shape[0] == num_samples]
        self._samples = {_sample_checksum(arrays, row) for row in range(num_samples)}
        self._watch_draws_anew()

    def on_results(self, results: Mapping[str, float]) -> None:
        """See `Service`."""
        self._write("results", {name: [float(value)] for name, value in results.items()})

    def after_step(self, record: StepRecord, snapshots: Callable[[], Snapshots]) -> None:
        """See `Service`."""
        run = self._run
        state = StateProbe(numbers={name: [float(value)] for name, value in record.metrics.items()})
        if isnan(record.learning_rate):  # no optimizer has made a step in this launch yet
            del state.numbers["learning_rate"]
        samples: set[int] = set()
        facts = self._facts()
        if run.trainer:
            samples = samples.union(*run.world.comm.gather_objects(self._samples, root=0))
            for name, thing in run.trained.items():
                state.add_of_ranks(name, thing.state_dict(), run.world.comm)
        elif run.is_adopted:  # the ranks of a plain script need not make the same steps
            state.add_tree("model", run.trained["model"])
        elif not facts["is_asynchronous"]:  # else the other ranks are at other steps
            samples = samples.union(*run.world.comm.gather_objects(self._samples, root=0))
            state.add_snapshots(snapshots(), run.world.comm)
            state.add_tracked(run.tracked.objects, run.world.comm)
        step = {
            "epoch": record.epoch,
            "batch_size": int(record.samples),
            "samples": sum(samples),
            "has_drawn": self._watch_draws_anew(),
            "arrays": state.arrays,
            "numbers": state.numbers,
            "untracked": self._untracked(),
        }
        self._write("facts", facts)
        self._write("step", step)
        self._follow_orders()

    def _follow_orders(self) -> None:
        """Ranks vote on a request in the next step. A loop with `Run` does so for `run.stop()` too."""
        run, orders = self._run, self._orders
        next_step = run.num_steps + 1
        if (run.dir.name, next_step) == (orders.stop_run, orders.stop_step) and run.world.rank == 0:
            signal.raise_signal(signal.SIGUSR1)
        if run.num_steps >= orders.steps or (next_step == orders.steps and not (self._job or run.is_adopted)):
            run.wants_end = True

    def _is_training(self) -> bool:
        return bool(self._draws or self._job or self._run.tracked.models)

    def _watch_draws_anew(self) -> bool:
        """Returns whether random numbers were drawn since the last call."""
        has_drawn = self._draws is not None and self._draws.close()
        self._draws = DrawWatch(self._run.tracked.objects)
        return has_drawn

    def _untracked(self) -> dict[str, list[float]]:
        if self._job or self._run.is_adopted or self._run.world.rank or "torch" not in sys.modules:
            return {}
        from hpctrain.services.recording.torch_untracked import untracked_states

        probe = StateProbe()
        for name, state in untracked_states(self._run.tracked.objects.values()).items():
            probe.add_tree(name, state)
        return probe.arrays | probe.numbers

    def _facts(self) -> dict[str, Any]:
        run = self._run
        synchronizers = [self._job] if self._job else [synchronizer for _, synchronizer in distributed_models()]
        weights = [bucket.weights for synchronizer in synchronizers for bucket in synchronizer.trainable.buckets]
        settings = [synchronizer.settings for synchronizer in synchronizers if synchronizer.settings]
        by_ranks = set()
        for parallel in settings:
            if not STRATEGY_FACTS[parallel.strategy].is_exact:
                by_ranks.add(f"the strategy {parallel.strategy}")
            if parallel.compression != "none":
                by_ranks.add(f"compression ({parallel.compression})")
        if run.privacy:
            by_ranks.add("the noise of DP-SGD")
        has_gpu = any(gpu_arrays_of(array) for array in weights)
        trainer = ""
        if run.is_adopted:
            has_gpu = bool(run.info and run.info.device.startswith("cuda"))
            trainer = run.trainer or "torch"
        return {
            "ranks": run.world.size,
            "by_ranks": sorted(by_ranks),
            "turned_off": sorted(self._control.turned_off) if self._control else [],
            "is_asynchronous": not all(synchronizer.plan.execution_mode.together for synchronizer in synchronizers),
            "is_balanced": any(parallel.balance == "measured" for parallel in settings),
            "is_private": run.privacy is not None,
            "has_divided_stream": bool(run.info and "a divided stream" in run.info.data),
            "has_mesh": any(synchronizer.plan.axes["data"].size < run.world.size for synchronizer in synchronizers),
            "has_16_bits": any(array.itemsize == 2 for array in weights),
            "has_gpu": has_gpu,
            "has_torch": "torch" in sys.modules,
            "trainer": trainer,
        }

    def _write(self, event: str, content: Mapping[str, Any]) -> None:
        run = self._run
        if run.world.rank == 0:
            with self._orders.recording.open("a", encoding="utf-8") as file:
                file.write(json.dumps([event, run.dir.name, run.num_steps, content]) + "\n")


def _sample_checksum(arrays: list[Any], row: int) -> int:
    if "torch" not in sys.modules:
        return crc32(b"".join(array[row : row + 1].tobytes() for array in arrays))
    from hpctrain.run.loading.torch_checksum import checksum

    return checksum([array[row] for array in arrays if hasattr(array, "dtype")])
