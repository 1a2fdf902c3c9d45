"""`RehearsalRecorder`: writes down each step of a rehearsed run, and stops and ends the run as it is ordered."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable, Mapping
from math import isnan, prod
from typing import TYPE_CHECKING, Any
from zlib import crc32

import numpy as np

from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.arrays.nest import arrays_in
from hpctrain.data.stored_inputs import StoredInputs
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.launch.write_journal import WriteJournal, file_stamp
from hpctrain.launch.write_watch import SAVES
from hpctrain.parallel.registry import distributed_models
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.draws.recurrent_dropout import renew_cudnn_dropout
from hpctrain.run.replica_place import ReplicaPlace
from hpctrain.run.reporters.reporter import EndedStep
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.service import Service
from hpctrain.services.recording.draw_watch import DrawWatch, script_variables
from hpctrain.services.recording.first_weights import FIRST_WEIGHTS
from hpctrain.services.recording.state_probe import StateProbe

if TYPE_CHECKING:
    from hpctrain.run.run_state import RunState
    from hpctrain.services.recording.torch_control import ControlPatches

_MODEL_AXES = ("pipeline", "tensor", "domain")
_OF_MODEL = (*_MODEL_AXES, "experts")


class RehearsalRecorder(Service):
    """`rehearsal/recording.py` reads its lines, and describes their entries."""

    observes_steps = True

    def __init__(self, run: RunState, orders: RehearsalOrders) -> None:
        self._run = run
        self._orders = orders
        self._job: Synchronizer | None = None
        self._samples: set[int] = set()  # the checksums of those in the newest batch
        self._num_samples = 0
        self._num_steps = 0  # of this launch
        self._place = ReplicaPlace(run.world, self._synchronizers)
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
        self._write("close", {"status": self._run.summary.get("status"), "saves": _new_saves()})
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
        arrays = [np.asarray(array) if isinstance(array, StoredInputs) else array for array in arrays]
        self._samples = {_sample_checksum(arrays, row) for row in range(num_samples)}
        self._num_samples = num_samples
        self._watch_draws_anew()

    def on_results(self, results: Mapping[str, float]) -> None:
        """See `Service`."""
        self._write("results", {name: [float(value)] for name, value in results.items()})

    def after_step(self, ended: EndedStep, snapshots: Callable[[], Snapshots]) -> None:
        """See `Service`."""
        run, record = self._run, ended.record
        self._num_steps += 1
        renew_cudnn_dropout()  # otherwise a resume would differ through no fault of the script, and hide real faults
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
            if self._control:  # rank 0 of a pipeline computes only some layers
                of_ranks = run.world.comm.gather_objects(facts["turned_off"], root=0)
                facts["turned_off"] = sorted(set().union(*of_ranks))
        draws = self._watch_draws_anew()
        step = {
            "epoch": record.epoch,
            "batch_size": int(record.samples),
            "samples": sum(samples),
            "has_drawn": bool(draws),
            "arrays": state.arrays,
            "numbers": state.numbers,
            "untracked": sorted(run.untracked),
            "saves": _new_saves(),
        }
        if self._num_steps == 1 and run.world.rank == 0:
            self._write("set-up", {"files": self._stamps(), "weights": next(iter(FIRST_WEIGHTS), {})})
        if draws:  # in a file for each rank, because the ranks need not be at the same step
            line = [run.dir.name, self._step, self._place.replica.number, self._num_samples, draws]
            with self._orders.draws(run.world.rank).open("a", encoding="utf-8") as file:
                file.write(json.dumps(line) + "\n")
        self._write("facts", facts)
        self._write("step", step)
        self._follow_orders()

    @property
    def _is_plain(self) -> bool:
        return self._run.is_adopted and not self._run.trainer

    @property
    def _step(self) -> int:
        """After a plain loop has resumed by itself, only rank 0 has a guess at its step."""
        return self._orders.steps_before + self._num_steps if self._is_plain else self._run.num_steps

    def _stamps(self) -> dict[str, str]:
        """Of the files that the program has written so far."""
        paths = [entry.path for entry in WriteJournal(self._orders.journal).entries()]
        return {str(path): file_stamp(path) for path in (*paths, *self._run.dir.rglob("*"))}

    def _follow_orders(self) -> None:
        """Ranks vote on a request in the next step. A loop with `Run` does so for `run.stop()` too."""
        run, orders = self._run, self._orders
        if self._is_plain:
            is_stop = self._step == orders.stop_step
            if is_stop and self._has_handler():
                signal.raise_signal(signal.SIGUSR1)
            elif is_stop or self._num_steps >= orders.steps:
                run.wants_end = True
            return
        next_step = run.num_steps + 1
        if (run.dir.name, next_step) == (orders.stop_run, orders.stop_step) and run.world.rank == 0:
            signal.raise_signal(signal.SIGUSR1)
        if run.num_steps >= orders.steps or (next_step == orders.steps and not (self._job or run.is_adopted)):
            run.wants_end = True

    def _has_handler(self) -> bool:
        return self._is_plain and getattr(self._run.stop_request, "script_listens", False)

    def _is_training(self) -> bool:
        return bool(self._draws or self._job or self._run.tracked.models)

    def _watch_draws_anew(self) -> dict[str, tuple[int, int]]:
        """Returns the generators that were used since the last call: see `DrawWatch.close`."""
        draws = self._draws.close() if self._draws else {}
        self._draws = DrawWatch(self._variables)
        return draws

    def _variables(self) -> Mapping[str, Any]:
        if self._run.is_adopted:
            return {}
        return {**script_variables(), **self._run.tracked.objects}

    def _synchronizers(self) -> list[Synchronizer]:
        return [self._job] if self._job else [synchronizer for _, synchronizer in distributed_models()]

    def _facts(self) -> dict[str, Any]:
        run = self._run
        synchronizers = self._synchronizers()
        plans = [synchronizer.plan for synchronizer in synchronizers]
        meshes = [prod(plan.axes[axis].size for axis in _OF_MODEL) for plan in plans]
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
            "ranks_of_model": max(meshes, default=1),
            "model_axes": [axis for axis in _MODEL_AXES if any(plan.axes[axis].size > 1 for plan in plans)],
            "is_job": self._job is not None,
            "has_handler": self._has_handler(),
            "has_16_bits": any(array.itemsize == 2 for array in weights),
            "has_gpu": has_gpu,
            "has_torch": "torch" in sys.modules,
            "trainer": trainer,
        }

    def _write(self, event: str, content: Mapping[str, Any]) -> None:
        run = self._run
        if run.world.rank == 0:
            with self._orders.recording.open("a", encoding="utf-8") as file:
                file.write(json.dumps([event, run.dir.name, self._step, content]) + "\n")


def _new_saves() -> list[str]:
    saves = SAVES.copy()
    SAVES.clear()
    return saves


def _sample_checksum(arrays: list[Any], row: int) -> int:
    if "torch" not in sys.modules:
        return crc32(b"".join(array[row : row + 1].tobytes() for array in arrays))
    from hpctrain.run.loading.sample_checksum import checksum

    return checksum([array[row] for array in arrays if hasattr(array, "dtype")])
