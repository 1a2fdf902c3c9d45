"""The program of the four real ranks: `hpctrain train` in simulated worlds, counted by phase.

python -m hpctrain.local -n 4 -m support.growth.phases FOLDER CASE:RANKS...
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import pickle
import struct
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

from hpctrain.comm import object_tree
from hpctrain.comm.connect import connect
from hpctrain.comm.flight_log import NOBODY, words_of
from hpctrain.comm.flight_recorder import FlightRecorder
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.launch.environment import detect_launcher, local_process
from hpctrain.launch.watchdog import Watchdog
from hpctrain.nn_adapter import nn_trainable
from hpctrain.resilience.rank_status import RankStatus
from hpctrain.resilience.stall import StallWatch
from hpctrain.resilience.status_links import blocks_of, ends_of, pack
from hpctrain.run.reports import RunReports
from hpctrain.run.step_end import StepEnd
from hpctrain.train.__main__ import main as train
from hpctrain.train.trainer import Trainer
from support.growth.communicator import PER_NODE, CountingCommunicator

JOB = (
    *("model.engine=numpy", "model.kind=mlp", "model.hidden=[128,128]", "data.source=npy", "data.test_fraction=0.001"),
    *("run.curves=false", "comm.stall_seconds=0", "checkpoint.background=false", "checkpoint.automatic=false"),
    *("training.max_steps=2", "optimizer.lr=1e-300"),  # wrong sums must not change the weights
)
CASES = {"replicas": (), "shards": ("parallel.shard=optimizer",), "planted": ()}

_FILE_EVENTS = ("open", "os.mkdir", "os.remove", "os.rmdir", "os.rename", "os.listdir", "os.scandir", "os.symlink")


class PhaseMeter:
    """What this rank uses between two marks."""

    def __init__(self, folder: Path) -> None:
        """Operations on files below `folder` are counted."""
        self.counts: Counter[tuple[str, str]] = Counter()
        self.phases: dict[str, dict[str, dict[str, int]]] = {}
        self._folder, self._rss = str(folder), 0
        sys.addaudithook(lambda event, arguments: event in _FILE_EVENTS and self.count_file(event, arguments[0]))

    def count_file(self, event: str, path: object) -> None:
        """Count one operation."""
        self.counts["files", event] += str(path).startswith(self._folder)

    def mark(self, phase: str = "") -> None:
        """End a phase; one without a name is left out."""
        self.counts["memory", "peak"] = max(0, _peak_rss() - self._rss)
        for (measure, cause), number in self.counts.items() if phase else ():
            self.phases.setdefault(phase, {}).setdefault(measure, {})[cause] = number
        self.counts.clear()
        gc.collect()
        gc.freeze()  # the next collection is short
        ctypes.CDLL(None).malloc_trim(0)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak; tracemalloc would take ten times as long
        self._rss = _peak_rss()


def _peak_rss() -> int:
    return 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


def _around(owner: Any, name: str, before: Callable[..., object], after: Callable[..., object] | None = None) -> Any:
    original = getattr(owner, name)

    def wrapper(*arguments: Any, **options: Any) -> Any:
        before(*arguments)
        result = original(*arguments, **options)
        if after:
            after(*arguments)
        return result

    return patch.object(owner, name, wrapper)


def _no_end(reports: RunReports, status: str, *_: object) -> None:
    reports._run.summary = {"status": status}


def _planted_faults(trainer: Trainer, *_: object) -> None:
    world = trainer.plan.world
    for rank, _padding in world.comm.gather_objects((world.rank, bytes(8000))):
        (trainer.run.dir / f"rank-{rank}").exists()
        world.comm.send(np.zeros(1), rank)


def _reduce_objects(comm: Any, value: Any, merge: Callable[[Any, Any], Any], fan_in: int) -> Any:
    """The real tree, in which each rank has the value of this one; the result is that of rank 0."""
    pickled = np.frombuffer(pickle.dumps(value), np.uint8)
    with patch.object(object_tree, "_receive", lambda _, source: comm.recv(pickled.copy(), source) or pickled):
        merged = object_tree.reduce_objects(comm, value, merge, fan_in)
    merged = comm.gather_objects(None if comm.rank else merged)[0]
    return defaultdict(float, merged) if isinstance(merged, dict) else merged  # no rank has read the other samples


def simulate(comm: CountingCommunicator, meter: PhaseMeter, folder: Path, case: str) -> None:
    """A job of two steps, and one that continues that of replicas: simulated ranks write no shards."""
    launcher = replace(detect_launcher(), rank=comm.rank, size=comm.size, local_size=PER_NODE)
    replaced = {
        "hpctrain.launch.connection.connect": lambda *_: comm,
        "hpctrain.launch.world.detect_launcher": lambda: launcher,
        "hpctrain.train.__main__.detect_launcher": lambda: launcher,
        "hpctrain.launch.watchdog.watchdog_of_process": lambda rank, size, _: Watchdog(rank, size),
        "hpctrain.launch.host.gpu_names": tuple,
        "hpctrain.launch.environment_json.git_state": dict,
        "platform.node": lambda: f"node{comm.rank // PER_NODE}",
        "hpctrain.train.job_data.reduce_objects": _reduce_objects,
        # Simulated ranks read no file of a checkpoint, and their messages do not have its bytes.
        "hpctrain.checkpoint.reader._readers": lambda files_of, _: dict.fromkeys(chain(*files_of.values()), 0),
        "hpctrain.checkpoint.node_copy.NodeCopy.has": lambda *_: False,
        "hpctrain.resilience.node_flights._LOOK_SECONDS": 1e6,  # counts must not depend on time
    }
    job = [*JOB, *CASES[case], f"data.path={folder}/data.npz", f"training.batch_size={comm.size}"]
    with ExitStack() as stack:
        for name, value in replaced.items():
            stack.enter_context(patch(name, value))
        # Messages from simulated ranks have no values, so all nodes get the same initial weights here.
        stack.enter_context(_around(nn_trainable, "from_first_node", lambda *_: None, lambda _, got: got.fill(0.01)))
        stack.enter_context(_around(os, "stat", lambda path: meter.count_file("stat", path)))
        if case == "planted":
            stack.enter_context(_around(Trainer, "_record", _planted_faults))
        meter.mark()
        with (
            _around(Trainer, "_run_step", lambda trainer, _: trainer.step == 1 and meter.mark("start-up")),
            _around(StepEnd, "save", lambda _: meter.mark("step"), lambda _: meter.mark("save")),
        ):
            assert train([*job, f"run.dir={folder}/{case}-{comm.size}"]) == 0
        meter.mark("end")
        if case != "planted":
            with (
                patch.object(Trainer, "fit", lambda _: meter.mark("resume") or "preempted"),
                patch.object(RunReports, "end", _no_end),
            ):
                train([*job, f"run.dir={folder}/replicas-{comm.size}", "run.resume=auto"])


def stall(comm: CountingCommunicator, meter: PhaseMeter, folder: Path) -> None:
    """One beat of the stall watch, in which all ranks have waited for an hour in a call that rank 5 has not made."""
    recorder, reports = FlightRecorder(comm.rank, comm.size), []
    absent = RankStatus.own(recorder, ended=False)
    recorder.begin(1, 0, NOBODY, words_of("barrier", "", "", f"0-{comm.size - 1}", "a.py:1"), TrafficCounter())
    waiting = replace(RankStatus.own(recorder, ended=False), time=recorder.now() + 3600).encode()
    messages = {(rank, 0): absent.encode() if rank == 5 else waiting for rank in range(comm.size)}
    for block in () if comm.rank else blocks_of(comm.size):
        bundle = pack(((rank, 0.0, messages[rank, 0]) for rank in block), is_urgent=True)
        messages.update({(relay, 1): bundle for relay in ends_of(block)})
    framed = cache(lambda message: struct.pack("=q", len(message)) + message)
    comm.arriving = {key: framed(message) for key, message in messages.items()}
    meter.mark()
    watch = StallWatch(comm, recorder)
    watch.watch_for(300, reports.append, folder / "stalls.txt")
    watch.beat(time.perf_counter())
    meter.mark("stall report")
    assert ["and rank 5 is not in it" in str(report) for report in reports] == ([] if comm.rank else [True])


def main(folder: Path, worlds: list[str]) -> None:
    """Each rank writes what it has counted to a file."""
    real, meter, results = connect(False, process=local_process()), PhaseMeter(folder), {}
    for world in ["replicas:16", *worlds]:  # the first is for imports and caches
        case, size = world.split(":")
        meter.phases = results[world] = {}
        comm = CountingCommunicator(real, real.rank, int(size), meter.counts)
        if case == "stall":
            stall(comm, meter, folder)
        else:
            simulate(comm, meter, folder, case)
    (folder / f"counts-{real.rank}.json").write_text(json.dumps(results))
    real.barrier()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
