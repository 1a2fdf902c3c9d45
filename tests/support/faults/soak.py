"""`make soak`: a supervised run with random kills, stops and full disks leaks nothing, and ends with the right bits.

It runs in a mount namespace of its own, with a small disk and an empty /dev/shm. Stop requests end a supervisor, so
they only come in the first tenth: the last supervisor lives through all later faults, and its last ranks through a calm
fifth.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from statistics import median

from hpctrain.run.reporters.metrics import line_of
from hpctrain.run_dir.run_dir import RunDir
from support.faults import loop
from support.faults.checks import adopt_orphans, final_bits
from support.processes import runs
from support.run_files import metric_lines, summary
from support.waiting import wait_for

MEMORY = Path("/dev/shm")
LOG_EVERY, SAVE_EVERY, SLEEP = 10, 40, 0.03
SETTINGS = (
    f"run.log_every={LOG_EVERY}",
    f"checkpoint.every_steps={SAVE_EVERY}",
    "checkpoint.background=true",
    "checkpoint.snapshot_seconds=0.3",
    "comm.stall_seconds=5",
)
FAULTS = {"kill a rank": 10, "kill the launcher": 1, "freeze a rank": 2, "pause a rank": 2, "fill the disk": 3}
MAY_GROW = {"KiB": 1024}  # by unit: one arena of Python's allocator. Counts may not grow at all

Samples = dict[str, list[int]]


def descendants(pid: int) -> dict[int, int]:
    """With the parent of each."""
    found = {}
    with suppress(OSError):
        for child in map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()):
            found |= {child: pid, **descendants(child)}
    return found


def held_by(name: str, pid: int) -> dict[str, int]:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return {
        f"{name}: KiB": sum(int(status[key].split()[0]) for key in ("RssAnon", "VmSwap")),
        f"{name}: descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        f"{name}: threads": int(status["Threads"]),
        f"{name}: shared mappings": Path(f"/proc/{pid}/maps").read_text().count(" rw-s "),
    }


class Soak:
    """A supervisor with two ranks, in the working directory."""

    def __init__(self, launcher: str, seed: int) -> None:
        self._launcher, self._chance = launcher, random.Random(seed)
        self.run_dir, self.faults = RunDir(Path("disk/run").absolute()), Counter[str]()
        self.supervisor = self.supervise(self.run_dir, SLEEP, *SETTINGS)

    def supervise(self, run_dir: RunDir, sleep: float, *settings: str) -> subprocess.Popen[bytes]:
        options = ["--ranks", "2", "--launcher", self._launcher, f"run.dir={run_dir.path}", *settings]
        with open("output", "ab") as output:
            command = [sys.executable, "-m", "hpctrain.supervise", *options, "--", loop.__file__, str(sleep)]
            return subprocess.Popen(command, stdout=output, stderr=output)

    def step(self) -> int:
        assert self.supervisor.poll() is None, f"the supervisor has ended with {self.supervisor.returncode}"
        with suppress(OSError), self.run_dir.metrics.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 2000))
            return max((line["step"] for line in map(line_of, file.read().decode().splitlines()) if line), default=0)
        return 0

    def train(self, steps: int) -> None:
        goal = self.step() + steps
        wait_for(lambda: time.sleep(0.1) or self.step() >= goal, 300)

    def ranks(self) -> tuple[list[int], int]:
        """Those that train, and their launcher."""
        parents = descendants(self.supervisor.pid)
        launcher = parents[json.loads((self.run_dir.path / ".lock").read_text())["pid"]]
        return [pid for pid, parent in parents.items() if parent == launcher], launcher

    def processes(self) -> list[int]:
        """All below this one, with the zombies that others have left."""
        for pid, parent in descendants(os.getpid()).items():
            if parent == os.getpid() and pid != self.supervisor.pid and not runs(pid):
                os.waitpid(pid, 0)
        return [*descendants(os.getpid())]

    def disturb(self, faults: dict[str, int]) -> None:
        """Returns when the run has got over it."""
        (fault,), (ranks, launcher) = self._chance.choices([*faults], [*faults.values()]), self.ranks()
        rank = self._chance.choice(ranks)
        time.sleep(self._chance.random())
        if fault == "ask to stop":
            self.supervisor.send_signal(self._chance.choice([signal.SIGTERM, signal.SIGUSR1]))
            self.check_end(75)
            self.supervisor = self.supervise(self.run_dir, SLEEP, *SETTINGS)
        elif fault == "fill the disk":
            with open("disk/filler", "wb", buffering=0) as filler:
                deadline = time.monotonic() + self._chance.uniform(2, 8)
                while time.monotonic() < deadline:
                    with suppress(OSError):
                        while filler.write(bytes(2**20)):
                            pass
                    time.sleep(0.1)
            os.unlink("disk/filler")
        elif fault.startswith("kill"):
            os.kill(rank if fault == "kill a rank" else launcher, signal.SIGKILL)
        else:
            os.kill(rank, signal.SIGSTOP)
            if fault == "pause a rank":
                time.sleep(1)
                os.kill(rank, signal.SIGCONT)
        self.faults[fault] += 1
        self.train(self._chance.randrange(SAVE_EVERY, 4 * SAVE_EVERY))

    def sample(self, samples: Samples) -> None:
        """The least of a few looks, since a save holds more for a moment."""
        (ranks, launcher), looks = self.ranks(), []
        named = {"supervisor": self.supervisor.pid, "launcher": launcher, "rank 0": ranks[0], "rank 1": ranks[1]}
        for _ in range(3):
            shared = os.statvfs(MEMORY)
            look = {
                "all: processes": len(self.processes()),
                "shared memory: files": sum(1 for *_, files in os.walk(MEMORY) for name in files if "slot" not in name),
                "shared memory: KiB": (shared.f_blocks - shared.f_bfree) * shared.f_frsize // 1024,
                "run directory: files": sum(len({*files} - {"stalls.txt"}) for *_, files in os.walk(self.run_dir.path)),
            }
            looks.append(look | {key: x for name, pid in named.items() for key, x in held_by(name, pid).items()})
            time.sleep(0.13)
        for key in looks[0]:
            samples[key].append(min(look[key] for look in looks))

    def check_end(self, code: int) -> None:
        assert self.supervisor.wait(600) == code, f"the supervisor has ended with {self.supervisor.returncode}"
        left = [*self.processes(), *MEMORY.iterdir(), *self.run_dir.path.glob(".supervis*")]
        left += self.run_dir.path.rglob("*.partial")
        assert not left, f"it has left {left}"


def leaks(title: str, samples: Samples) -> list[str]:
    """Print the first and the last third; return what has grown."""
    print(f"{title}, {len(samples['all: processes'])} samples")
    grown = []
    for key, values in samples.items():
        third = max(1, len(values) // 3)
        typical = max if key == "all: processes" else median  # a standby launch comes some seconds after a start
        first, last = typical(values[:third]), typical(values[-third:])
        print(f"  {key:<30}{first:>10,.0f}{last:>10,.0f}")
        grown += [f"{key} {title}"] * (last - first > MAY_GROW.get(key.partition(": ")[2], 0))
    return grown


def run(soak: Soak, seconds: float) -> None:
    began, disturbed, calm = time.monotonic(), defaultdict(list), defaultdict(list)
    soak.train(SAVE_EVERY)
    while time.monotonic() < began + 0.1 * seconds:
        soak.disturb({**FAULTS, "ask to stop": 18})
    while time.monotonic() < began + 0.8 * seconds:
        soak.disturb(FAULTS)
        soak.sample(disturbed)
    soak.train(4 * SAVE_EVERY)
    ranks = soak.ranks()
    while time.monotonic() < began + seconds or not calm:
        soak.train(SAVE_EVERY)
        soak.sample(calm)
    assert soak.ranks() == ranks, "ranks were started again without a fault"
    grown = [*leaks("across restarts", disturbed), *leaks("without faults", calm)]
    Path(f"finish-{soak.step() + 4 * SAVE_EVERY}").touch()
    soak.check_end(0)
    result = summary(soak.run_dir.path)
    print(dict(soak.faults), {key: result[key] for key in ("steps", "restarts", "lost_steps")})
    logged = [line["step"] for line in metric_lines(soak.run_dir.path) if line["step"] % LOG_EVERY == 0]
    undisturbed = RunDir(Path("undisturbed").absolute())
    soak.supervisor = soak.supervise(undisturbed, 0, "--restarts=0")
    soak.check_end(0)
    bits, expected = final_bits(soak.run_dir), final_bits(undisturbed)
    assert bits == expected, f"the bits differ from those of an undisturbed run:\n{bits}\n{expected}"
    print("the bits are those of an undisturbed run")
    assert logged == [*range(LOG_EVERY, result["steps"] + 1, LOG_EVERY)], "metrics.jsonl lacks or repeats steps"
    assert not grown, f"these have grown: {grown}"
    print("nothing has leaked")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--launcher", default="local")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--outer-namespace", help=argparse.SUPPRESS)
    given, namespace = parser.parse_args(), os.readlink("/proc/self/ns/mnt")
    if given.outer_namespace in (None, namespace):
        os.execvp("unshare", ["unshare", "--map-root-user", "--mount", *sys.orig_argv, "--outer-namespace", namespace])
    os.chdir(tempfile.mkdtemp(prefix="soak-"))
    print(f"the output of the run is in {Path.cwd()}/output", flush=True)
    os.mkdir("disk")
    for folder, mebibytes in (("disk", 16 + round(given.minutes)), (MEMORY, 256)):
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "tmpfs", folder], check=True)
    # Else glibc keeps large blocks that were freed, such as the 940 KiB of Python's old table of interned strings.
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(128 * 1024)
    adopt_orphans()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    soak = Soak(given.launcher, given.seed)
    try:
        run(soak, 60 * given.minutes)
    finally:
        soak.supervisor.kill()  # its guard ends the rest


if __name__ == "__main__":
    main()
