"""What does it cost if a rank is killed?

A GPT of 10.9 M weights with fused Adam, on 2 ranks of one thread that keep freed memory. `hpctrain` is the supervisor
with all defaults, and `hpctrain_mpirun` the same with mpirun. `torchrun` is `torchrun --max-restarts` with DDP over
Gloo, and imports without garbage collection and without torch's compiler. It saves a copy in the background, without a
sync, at the best interval: that of Young and Daly, for its measured cost and the true rate of kills, which hpctrain is
not told. All get SIGKILL at the same random moments, and are measured by the same lines that rank 0 writes after each
step. The contenders `lightning_...` run one Lightning script, which saves by itself only under torchrun.

The cost of a kill is all time after the first start that is not in a step that counts, divided by the kills. Its parts
follow. Detection lasts until all ranks have ended, and a restart from then until a step begins. Saves are all time
between steps. Slower steps are what steps take beyond their median, by work in the background or by noise. Goodput is
the share of the time since the launch that is not lost, so in a short run the first start counts much.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.goodput.lost_time import PARTS, Kill, TimedStep, lost_time
from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.launch import KEEPING_FREED_MEMORY
from benchmarks.harness.machine import ROOT
from benchmarks.harness.measure import in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample
from hpctrain.comm.local.exit_status import has_ended

RANKS = 2
PARTS_OF_A_KILL = [part for part in PARTS if part != "first start"]
UNITS = {"cost of a kill": "s", **dict.fromkeys(PARTS_OF_A_KILL, "s"), "goodput": "%"}
LONGEST_SECONDS = 300.0  # of a start: what takes longer hangs
LAUNCHERS = {
    "hpctrain": f"hpctrain.supervise --ranks {RANKS} --",
    "hpctrain_mpirun": f"hpctrain.supervise --ranks {RANKS} --launcher mpirun --",
    "torchrun": f"torch.distributed.run --nproc-per-node {RANKS} --max-restarts 1000 --rdzv-backend c10d "
    "--rdzv-endpoint 127.0.0.1:0 --local-addr 127.0.0.1",
}
LAUNCHERS |= {f"lightning_{name}": LAUNCHERS[name] for name in ("hpctrain", "torchrun")}
SETTINGS = {
    **KEEPING_FREED_MEMORY,
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # a new store for each start, without the addresses of killed ranks
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
}


def main() -> None:
    """Run the contenders in turn."""
    made = parser(__doc__, repeats=5)
    made.add_argument("--minutes", type=positive, default=1, help="of each run")
    made.add_argument("--kills", type=positive, default=2, help="in each minute")
    made.add_argument("--contenders", type=some_of(LAUNCHERS), default="hpctrain,torchrun", help=", ".join(LAUNCHERS))
    asked = made.parse_args()
    comparisons = {"times torchrun": {"hpctrain": ["torchrun"], "hpctrain_mpirun": ["torchrun"]}}
    comparisons["times torchrun"]["lightning_hpctrain"] = ["lightning_torchrun"]
    publish(samples(asked), Report("goodput", (__doc__ or "").strip(), UNITS, comparisons), asked)


def samples(asked: argparse.Namespace) -> Iterator[Sample]:
    num_kills = asked.minutes * asked.kills
    for repeat, name in in_turns(asked.contenders, asked.repeats):
        with tempfile.TemporaryDirectory() as folder:
            seconds, lost = measure(name, Path(folder), num_kills, 60 / asked.kills, seed=repeat)
        of_a_kill = {part: lost[part] / num_kills for part in PARTS_OF_A_KILL}
        figures = {"cost of a kill": sum(of_a_kill.values()), **of_a_kill, "goodput": 1 - sum(lost.values()) / seconds}
        print(f"{name}: a kill costs {figures['cost of a kill']:.1f} s", flush=True)
        for measured, value in figures.items():
            yield Sample({"kills in a minute": asked.kills, "measured": measured}, name, repeat, value)


def measure(name: str, folder: Path, num_kills: int, period: float, seed: int) -> tuple[float, dict[str, float]]:
    """The seconds of one run, and its `lost_time`.

    A kill comes in the middle half of each period; later if the ranks have made no step by then.
    """
    module = "lightning_rank" if name.startswith("lightning") else "rank"
    environment = {**os.environ, **SETTINGS, "HPCTRAIN_SETTINGS": f"run.dir={folder / 'run'}"}
    program = ["-m", f"benchmarks.goodput.{module}", name, str(folder), str(period)]
    if name == "torchrun":
        program.insert(1, "benchmarks.harness.quick_imports")
    command, chance, kills = [sys.executable, "-m", *LAUNCHERS[name].split(), *program], random.Random(seed), []

    def wait_until(is_so: Callable[[], bool], look: float) -> None:
        deadline = time.monotonic() + LONGEST_SECONDS
        while not is_so():
            if launcher.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{name} has ended, or hangs:\n{(folder / 'output').read_text()[-3000:]}")
            time.sleep(look)

    def living_ranks() -> list[int]:
        return [step.pid for rank in range(RANKS) for step in read_steps(folder, rank)[-1:] if not has_ended(step.pid)]

    def train_until(periods: float) -> None:
        time.sleep(max(0.0, launched + periods * period - time.monotonic()))
        wait_until(lambda: len(living_ranks()) == RANKS, 0.2)

    with (folder / "output").open("wb") as output:
        launched = time.monotonic()
        launcher = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
    try:
        for number in range(num_kills):
            train_until(number + chance.uniform(0.25, 0.75))
            ranks, sent = living_ranks(), time.monotonic()
            os.kill(chance.choice(ranks), signal.SIGKILL)
            wait_until(lambda ranks=ranks: all(map(has_ended, ranks)), 0.005)
            kills.append(Kill(sent, time.monotonic()))
        train_until(num_kills)
        steps = read_steps(folder, 0)
    finally:
        launcher.terminate()
        try:
            launcher.wait(LONGEST_SECONDS)
        finally:
            launcher.kill()
    return steps[-1].ended - launched, lost_time(launched, steps, kills)


def read_steps(folder: Path, rank: int) -> list[TimedStep]:
    """All that this rank has made in any start."""
    log = folder / f"steps-{rank}"
    lines = map(str.split, log.read_text().split("\n")[:-1] if log.exists() else [])
    return [TimedStep(int(pid), int(number), float(began), float(ended)) for pid, number, began, ended in lines]


if __name__ == "__main__":
    main()
