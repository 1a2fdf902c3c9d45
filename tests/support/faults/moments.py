"""Faults at seeded moments around saves: `python -m support.faults.moments FOLDER MOMENTS [--seed N] [--plant BUG]`.

It takes the place of the supervisor, and forks the local launcher and its ranks, so that a start imports nothing. A
moment is one operation on a file. "everything" is a power cut: snapshots are gone, and files that were not synced are
torn. The seed fixes the faults, but not how far other ranks and threads have got. Prints the counts as JSON.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import random
import shutil
import signal
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from hpctrain.checkpoint.folder import Folder
from hpctrain.launch import local_launch
from hpctrain.launch.environment import detect_launcher, supervised
from hpctrain.launch.supervision import Orders, Supervision
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.__main__ import main as train_job
from support.faults import loop
from support.faults.checks import adopt_orphans, final_bits, whole_checkpoints
from support.faults.injection import ERRORS, KILLS, Fault, Injector

STEPS = 9
STEPS_TO_FAULT = 3  # about the most in one start
SECONDS_OF_A_HANG = 120
JOB = Path(__file__).parents[3] / "jobs" / "digits_mlp.toml"
SMALL_JOB = (str(JOB), "model.engine=numpy", "model.hidden=[32]", "training.batch_size=384", "run.curves=false")


@dataclass(frozen=True)
class Scenario:
    """A program, and how it saves."""

    is_job: bool
    ranks: int
    background: bool
    snapshots: bool
    keep: int
    more: tuple[str, ...] = ()

    def train(self, run_dir: RunDir) -> int:
        settings = [
            f"run.dir={run_dir.path}",
            "run.resume=auto",
            f"training.max_steps={STEPS}",
            f"checkpoint.every_steps={2 if self.snapshots else 1}",
            f"checkpoint.background={str(self.background).lower()}",
            f"checkpoint.snapshot_seconds={1e-9 * self.snapshots}",
            f"checkpoint.keep={self.keep}",
            *self.more,
        ]
        return train_job([*SMALL_JOB, *settings]) if self.is_job else loop.train(*settings) or 0


SCENARIOS = (
    Scenario(False, 2, background=False, snapshots=False, keep=1),
    Scenario(True, 2, background=True, snapshots=True, keep=1),
    Scenario(False, 2, background=True, snapshots=True, keep=2),
    Scenario(True, 3, background=False, snapshots=True, keep=2, more=("parallel.shard=optimizer",)),
    Scenario(False, 3, background=True, snapshots=False, keep=1),
    Scenario(True, 2, background=False, snapshots=False, keep=1, more=("checkpoint.keep_best=loss",)),
)


def plant_no_sync() -> None:
    os.fsync = lambda descriptor: None


def plant_early_pruning() -> None:
    begin = Folder.begin
    Folder.begin = lambda folder, name: ([*map(folder.remove, folder.names())], begin(folder, name))[1]


def plant_forgotten_noise() -> None:
    track = loop.hpctrain.Run.track
    loop.hpctrain.Run.track = lambda run, noise, **objects: track(run, **objects)


BUGS = {"no_sync": plant_no_sync, "early_pruning": plant_early_pruning, "forgotten_noise": plant_forgotten_noise}


class DisturbedRun:
    """The starts of one run in the folder `root`."""

    def __init__(self, root: Path, scenario: Scenario, bug: str | None) -> None:
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir(parents=True)
        self._root, self._scenario, self._bug = root, scenario, bug
        self._files = Supervision(root, 1, str(root / "memory"))
        self._files.write_orders(Orders(1, time.time()))
        self._published = self._saved = 0  # the newest step on the disk, and anywhere
        self._synced: dict[int, int] = {}  # bytes by inode
        self.run_dir, self.is_complete = RunDir(root / "run"), False

    def start(self, fault: Fault | None) -> dict[str, list[Any]]:
        """Run the ranks to their end, and check what they have found and left. Returns their journal, by event."""
        code, events = self._launch(fault), defaultdict(list)
        for name, *values in map(json.loads, (self._root / "journal").read_text().splitlines()):
            events[name].append(tuple(values))
        kind = fault.kind if fault and events["fired"] else ""
        try:
            codes = (0, 1) if kind in ERRORS else (1,) if kind == "rank" else (-signal.SIGKILL,) if kind else (0,)
            assert code in codes, f"the exit code is {code}"
            ((found, _),) = set(events["found"])
            assert found >= self._saved, f"it continues from step {found}, but step {self._saved} was saved"
            self._published = max([self._published, *(step for (step,) in events["published"])])
            self._saved = max(found, self._published, self._files.read_progress()[1])
            self._synced.update(events["synced"])
            if fault and kind == "everything":
                self._cut_power(fault.part)
            newest = max(whole_checkpoints(self.run_dir), default=0)
            assert newest >= self._published, f"the checkpoint of step {self._published} is lost"
        except Exception as error:
            error.add_note(f"{self._scenario}\n{fault}\n{(self._root / 'output').read_text()[-2000:]}")
            raise
        self.is_complete = code == 0
        return events

    def _cut_power(self, part: float) -> None:
        shutil.rmtree(self._files.memory, ignore_errors=True)
        self._saved = self._published
        for path in filter(Path.is_file, self.run_dir.path.rglob("*")):
            status = path.stat()
            synced = min(self._synced.get(status.st_ino, 0), status.st_size)
            os.truncate(path, synced + int(part * (status.st_size - synced)))

    def _launch(self, fault: Fault | None) -> int:
        (self._root / "journal").write_bytes(b"")
        self._files.remove_files()
        if not (launcher := os.fork()):
            code = 1
            try:
                code = self._as_launcher(fault)
            except BaseException:
                sys.excepthook(*sys.exc_info())
            finally:
                os._exit(code)
        _, status = os.waitpid(launcher, 0)
        with suppress(ChildProcessError):
            while True:
                os.wait()
        return os.waitstatus_to_exitcode(status)

    def _as_launcher(self, fault: Fault | None) -> int:
        signal.alarm(SECONDS_OF_A_HANG)
        os.chdir(self._root)
        with open("output", "wb") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        os.environ.update(supervised("moments", self._root, 1, self._files.memory))
        local_launch.SECONDS_FOR_THE_OTHERS = 0.02  # as under a supervisor
        code = local_launch.fork_local_ranks(self._scenario.ranks)
        return self._as_rank(fault) if code is None else code

    def _as_rank(self, fault: Fault | None) -> int:
        injector, find = Injector(self._root, detect_launcher().rank, fault), CheckpointSaver.find

        def find_and_inject(saver: CheckpointSaver, *arguments: Any) -> Any:
            checkpoint, notes = find(saver, *arguments)
            injector.note("found", checkpoint.step if checkpoint else 0, saver.is_from_snapshot)
            injector.install()
            if self._bug:
                BUGS[self._bug]()
            return checkpoint, notes

        CheckpointSaver.find, known = find_and_inject, set(sys.modules)
        code = self._scenario.train(self.run_dir)
        injector.note("imported", *(name for name in [*sys.modules] if name not in known))
        return code


def disturb(root: Path, scenario: Scenario, moments: int, chance: random.Random, bug: str | None) -> Counter[str]:
    """Complete runs until so many faults have fired; one whose moment does not come is not counted."""
    undisturbed = DisturbedRun(root, scenario, bug)
    events = undisturbed.start(None)
    expected, calls, counts = final_bits(undisturbed.run_dir), Counter(events["call"]), Counter[str]()
    assert expected[0] == STEPS
    for module in (module for of_rank in events["imported"] for module in of_rank):
        with suppress(ImportError):
            import_module(module)
    gc.freeze()
    operations = sorted(calls)
    weights = [
        1 if name.startswith("report") else 12 if name.endswith(("write", "rename")) else 4 for _, name in operations
    ]
    while counts["faults"] < moments:
        run = DisturbedRun(root, scenario, bug)
        while not run.is_complete:
            ((rank, operation),) = chance.choices(operations, weights)
            share = 1 if operation.startswith("report") else STEPS_TO_FAULT / STEPS
            number = 1 + int(chance.random() * calls[rank, operation] * share)
            kind = (*KILLS, *ERRORS)[(counts["faults"] + SCENARIOS.index(scenario)) % 5]
            fault = Fault(kind, rank, operation, number, chance.random(), chance.random() < 0.5)
            events = run.start(fault if counts["faults"] < moments else None)
            counts.update(["faults", kind, operation] if events["fired"] else [])
            counts.update(["starts", *["starts from a snapshot"] * events["found"][0][1]])
        assert final_bits(run.run_dir) == expected, f"the bits differ from those of the undisturbed run: {scenario}"
        assert not [*run.run_dir.path.glob(".*.partial")] or events["fired"], "files of killed ranks are left"
        counts["runs"] += 1
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("moments", type=int)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--plant", choices=BUGS, help="a bug that must be found")
    given, counts = parser.parse_args(), Counter[str]()
    adopt_orphans()
    import_module("hpctrain.run.run").environment_facts = lambda *_: {"nodes": []}  # a fifth of the time of a start
    for place, scenario in enumerate(SCENARIOS):
        moments, chance = len(range(place, given.moments, len(SCENARIOS))), random.Random(f"{given.seed} {place}")
        counts += disturb(given.folder.resolve() / "disturbed", scenario, moments, chance, given.plant)
    print(json.dumps(counts, indent=1, sort_keys=True))


if __name__ == "__main__":
    main()
