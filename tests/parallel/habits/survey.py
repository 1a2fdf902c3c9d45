"""Runs cells of the habit matrix on local ranks, and prints those that are wrong, crash, hang or are newly refused.

Ranks are forked from this process, which has imported torch, and are replaced after a fault. Patterns are as in a
shell. The exit code is 1 if there is a fault.

    python tests/parallel/habits 'clip*' --mesh tensor 1f1b --width tiny --nodes two_nodes -v
    python tests/parallel/habits my_new_habit --record
    PYTHONPATH=tests/without_gpu/cuda_emulator/autoload python tests/parallel/habits --sample 100   # on emulated GPUs
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import os
import random
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from importlib import import_module
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import NamedTuple

import hpctrain
from habits import refusals
from habits.cells import NODES, Cell, CellRun, cells_of, oracle
from habits.habit import all_habits
from habits.loop import DEVICE
from habits.networks import WIDTHS
from habits.random_cells import random_cell
from hpctrain.comm.local.memory import LocalProcess, create
from hpctrain.errors import DeadlockError
from hpctrain.launch.environment import with_local_process
from hpctrain.launch.local_launch import _PR_SET_PDEATHSIG
from hpctrain.launch.world import join

_CELLS_OF_A_LAUNCH = 50
_SECONDS_FOR_THE_OTHERS = 2.0  # to raise an error too


class Outcome(NamedTuple):
    """`kind`: right, refused, wrong, crashed, hangs, or partly (refused, but not on all ranks)."""

    kind: str
    message: str = ""
    trace: str = ""


def _outcome_of(run: CellRun) -> Outcome:
    try:
        difference = run.difference()
    except Exception as error:
        is_refusal = isinstance(error, hpctrain.InputError) or getattr(error, "is_consequence", False)
        message = " ".join(f"{type(error).__name__}: {error}".split())
        return Outcome("refused" if is_refusal else "crashed", message, traceback.format_exc())
    return Outcome("wrong" if difference else "right", difference)


def _serve(cells: Sequence[Cell], process: LocalProcess, pipe: Connection) -> None:
    """A rank: gets the number of a cell, answers, and closes the cell when all have answered."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # one that hangs would outlive the survey
    os.environ.update(with_local_process(process))
    world = join()
    if DEVICE == "cuda":
        assert world.group.device.index == process.rank  # which makes it current

    def report(stall: BaseException) -> None:
        """In a job, this error would end all ranks."""
        if isinstance(stall, DeadlockError):
            pipe.send(Outcome("partly", f"DeadlockError: {stall}"))

    world.watchdog.watch_stalls(world.comm, 300.0, report)
    while True:
        run = CellRun(cells[pipe.recv()], world.group)
        pipe.send(_outcome_of(run))
        pipe.recv()
        try:
            run.close()
            pipe.send(Outcome("right"))
        except Exception as error:
            pipe.send(Outcome("crashed", f"close(): {error!r}", traceback.format_exc()))


class _Launch:
    """Ranks that run one cell after the other."""

    def __init__(self, cells: Sequence[Cell], size: int, seconds: float) -> None:
        self.size, self.num_cells, self._seconds = size, 0, seconds
        self._pipes: list[Connection] = []
        self._processes: list[int] = []
        descriptor = create(size)
        sys.stdout.flush()
        for rank in range(size):
            here, there = Pipe()
            self._pipes.append(here)
            if pid := os.fork():
                self._processes.append(pid)
                there.close()
                continue
            try:
                for pipe in self._pipes:
                    pipe.close()
                with suppress(EOFError):
                    _serve(cells, LocalProcess(rank, size, descriptor), there)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        os.close(descriptor)

    def run(self, number: int) -> Outcome:
        self.num_cells += 1
        outcome = self._ask(number)
        if outcome.kind in ("right", "refused") and (closed := self._ask(None)).kind != "right":
            return Outcome(closed.kind, f"in close(), after {outcome.kind}: {closed.message}", closed.trace)
        return outcome

    def _ask(self, question: int | None) -> Outcome:
        for pipe in self._pipes:
            pipe.send(question)
        answers: dict[int, Outcome] = {}
        deadline = self._clock() + self._seconds
        while waiting := [pipe for rank, pipe in enumerate(self._pipes) if rank not in answers]:
            ready = wait(waiting, 0.5)
            for rank in (rank for rank, pipe in enumerate(self._pipes) if pipe in ready):
                try:
                    answers[rank] = self._pipes[rank].recv()
                except (EOFError, ConnectionError):
                    answers[rank] = Outcome("crashed", "the process has ended")
                if answers[rank].kind == "refused":
                    deadline = min(deadline, self._clock() + _SECONDS_FOR_THE_OTHERS)
            if self._clock() > deadline or any(answer.kind in ("crashed", "partly") for answer in answers.values()):
                break
        return _together(answers, self.size)

    def _clock(self) -> float:
        """Seconds without those in which ranks have waited for a core: a busy machine makes no cell hang."""
        waited = [0]
        for pid in self._processes:
            with suppress(OSError):
                waited.append(int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]))
        return time.monotonic() - max(waited) / 1e9

    def end(self) -> None:
        for pid, pipe in zip(self._processes, self._pipes, strict=True):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            pipe.close()


def _together(answers: dict[int, Outcome], size: int) -> Outcome:
    """The worst. Ranks without an answer still wait."""
    for kind in ("crashed", "wrong", "partly", "refused"):
        ranks = sorted(rank for rank, answer in answers.items() if answer.kind == kind)
        if ranks:
            rank = min(ranks, key=lambda rank: answers[rank].message.startswith("CommunicationError"))
            _, message, trace = answers[rank]
            if kind == "refused" and message.startswith("CommunicationError"):
                kind = "crashed"
            elif kind == "refused" and len(ranks) < size:
                kind = "partly"
            return Outcome(kind, f"rank {rank}: {message}", trace)
    return Outcome("right") if len(answers) == size else Outcome("hangs", f"only ranks {sorted(answers)} have ended")


def survey(cells: Sequence[Cell], seconds: float = 30.0) -> Iterator[tuple[Cell, Outcome]]:
    """Each cell with its outcome. One that takes more than `seconds` hangs."""
    launch = None
    try:
        for number, cell in enumerate(cells):
            if launch and (launch.size != cell.mesh.ranks or launch.num_cells == _CELLS_OF_A_LAUNCH):
                launch = launch.end()
            launch = launch or _Launch(cells, cell.mesh.ranks, seconds)
            outcome = launch.run(number)
            if outcome.kind not in ("right", "refused"):
                launch = launch.end()
            yield cell, outcome
    finally:
        if launch:
            launch.end()


def fault(cell: Cell, outcome: Outcome, on_all: refusals.Pairs, on_some: refusals.Pairs) -> str:
    """How the outcome differs from one process and from the records of refusals; empty if it does not."""
    if outcome.kind == "right":
        return "no longer refused" if cell.shows_refusals and (cell.is_in(on_all) or cell.is_in(on_some)) else ""
    if outcome.kind not in ("refused", "partly"):
        return outcome.kind
    if cell.is_in(on_some) or (outcome.kind == "refused" and cell.is_in(on_all)):
        return ""
    where = " on some ranks" if outcome.kind == "partly" else ""
    return f"must work, but is refused{where}" if cell.habit.works(cell.mesh) else f"newly refused{where}"


def _record(outcomes: dict[Cell, Outcome]) -> None:
    """Update the records and their table for the cells that were run."""
    pairs = {cell: (cell.habit.name, cell.mesh.name) for cell in outcomes if not cell.habit.sources}
    seen = {pair for cell, pair in pairs.items() if cell.shows_refusals}

    def updated(path: Path, kind: str) -> refusals.Pairs:
        new = {pair for cell, pair in pairs.items() if outcomes[cell].kind == kind and not cell.habit.works(cell.mesh)}
        return refusals.read(path) - seen | new

    on_some = updated(refusals.ON_SOME_RANKS, "partly")
    refusals.write(refusals.REFUSED, updated(refusals.REFUSED, "refused") - on_some)
    refusals.write(refusals.ON_SOME_RANKS, on_some)
    refusals.PAGE.write_text(refusals.page())


def _warm_up(cells: Sequence[Cell]) -> None:
    """Import what every new rank would have to."""
    for path in sorted(Path(hpctrain.__file__).parent.glob("parallel/**/*.py")):
        parts = path.relative_to(Path(hpctrain.__file__).parents[1]).with_suffix("").parts
        import_module(".".join(parts).removesuffix(".__init__"))
    for module in ("torch._dynamo", "hpctrain.comm.local.communicator", "hpctrain.launch.watchdog"):
        import_module(module)
    if DEVICE == "cpu":  # a process that has used CUDA cannot fork
        for habit in dict.fromkeys(cell.habit for cell in cells):
            oracle(habit, "tiny")
    gc.freeze()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python tests/parallel/habits", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("habits", nargs="*", default=["*"], help="patterns of their names")
    parser.add_argument("--mesh", nargs="+", default=["*"], help="patterns of names in meshes.py")
    parser.add_argument("--ranks", nargs="+", type=int, default=[2, 4], help="only meshes of so many ranks")
    parser.add_argument("--width", nargs="+", choices=WIDTHS, default=WIDTHS)
    parser.add_argument("--nodes", nargs="+", choices=NODES, default=NODES)
    parser.add_argument("--on-some-ranks", action="store_true", help="only cells that are refused on some ranks")
    parser.add_argument("--sample", type=int, help="so many of these cells, at random")
    parser.add_argument("--seed", type=int, default=0, help="of --sample")
    parser.add_argument("--random", nargs="+", type=int, help="instead, the random cells of these seeds")
    parser.add_argument("--seconds", type=float, default=30.0, help="after which a cell hangs")
    parser.add_argument("--record", action="store_true", help="update the records of refusals, and their page")
    parser.add_argument("--log", type=Path, help="append a line of JSON for each cell")
    parser.add_argument("-v", "--verbose", action="store_true", help="also known refusals; tracebacks of faults")
    return parser


def main() -> int:
    options = _parser().parse_args()
    records = refusals.read(refusals.REFUSED), refusals.read(refusals.ON_SOME_RANKS)
    habits = [habit for name, habit in all_habits().items() if any(fnmatchcase(name, it) for it in options.habits)]
    cells = [
        cell
        for cell in cells_of(habits)
        if any(fnmatchcase(cell.mesh.name, pattern) for pattern in options.mesh)
        and cell.mesh.ranks in options.ranks
        and cell.width in options.width
        and cell.nodes in options.nodes
    ]
    if options.on_some_ranks:
        cells = [cell for cell in cells if cell.is_in(records[1])]
    if options.random:
        cells = [*map(random_cell, options.random)]
    if options.sample:
        cells = random.Random(options.seed).sample(cells, min(options.sample, len(cells)))
    cells.sort(key=lambda cell: (cell.mesh.ranks, cell.width, cell.habit.name))
    _warm_up(cells)
    outcomes, num_faults = {}, 0
    for cell, outcome in survey(cells, options.seconds):
        outcomes[cell], problem = outcome, fault(cell, outcome, *records)
        num_faults += bool(problem)
        if problem or (options.verbose and outcome.message):
            message = outcome.message if options.verbose else outcome.message[:240]
            print(f"{problem or outcome.kind}: {cell}", *cell.habit.sources, f"({message})")
            print(outcome.trace if options.verbose and problem else "", end="", flush=True)
        if options.log:
            with options.log.open("a") as log:
                print(json.dumps({"cell": str(cell), **outcome._asdict()}), file=log)
    counts = Counter(outcome.kind for outcome in outcomes.values())
    print(f"{len(cells)} cells: {', '.join(f'{count} {kind}' for kind, count in counts.most_common())}")
    if options.record:
        _record(outcomes)
    return int(num_faults > 0 or not cells)
