"""How much of the time is useful if a rank is killed once a minute?

A GPT of 10.9 M weights with fused Adam, on 2 ranks of one thread that keep freed memory. `hpctrain` is the supervisor
with all defaults, and `hpctrain_mpirun` the same with mpirun. `torchrun` is `torchrun --max-restarts` with DDP over
Gloo. It saves a copy in the background, without a sync, at the interval of Young and Daly for its measured cost. All
get SIGKILL at the same random moments, and are measured by the same lines that rank 0 writes after each step. The
contenders `lightning_...` run one Lightning script, which saves by itself only under torchrun.

Goodput is the time of the steps that count, divided by the time since the launch. Strict goodput gives each of these
steps only the median time, so work in the background lowers it, and so does the noise of the machine. Detection lasts
until all ranks have ended, and a restart from then until a step begins. Saves are all time between steps.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.goodput.lost_time import PARTS, Kill, TimedStep, lost_time
from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.launch import KEEPING_FREED_MEMORY
from benchmarks.harness.measure import in_turns
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import ROOT, read_environment, read_measurements, result_files
from hpctrain.comm.local.exit_status import has_ended

RANKS = 2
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
    """Run the contenders in turn, and write the page after each."""
    made = parser(__doc__, repeats=1)
    made.add_argument("--minutes", type=positive, default=10, help="of each run")
    made.add_argument("--kills", type=positive, default=1, help="in each minute")
    made.add_argument("--contenders", type=some_of(LAUNCHERS), default="hpctrain,torchrun", help=", ".join(LAUNCHERS))
    asked = made.parse_args()
    with result_files("goodput", asked) as files:
        for repeat, name in in_turns(asked.contenders, asked.repeats):
            with tempfile.TemporaryDirectory() as folder:
                result = measure(name, Path(folder), asked.minutes * asked.kills, 60 / asked.kills, seed=repeat)
            if not files.begun:
                files.begin()
            with files.data.open("a", encoding="utf-8") as file:
                print(json.dumps(result), file=file)
            tables = tables_of(read_measurements(files.data))
            text = page("goodput", (__doc__ or "").strip(), tables, read_environment(files.data))
            files.page.write_text(text, encoding="utf-8")
            print(*map(aligned, tables.values()), sep="\n\n", end="\n\n", flush=True)


def measure(name: str, folder: Path, num_kills: int, period: float, seed: int) -> dict[str, Any]:
    """One run, with a kill in the middle half of each period; later if the ranks have made no step by then."""
    module = "lightning_rank" if name.startswith("lightning") else "rank"
    environment = {**os.environ, **SETTINGS, "HPCTRAIN_SETTINGS": f"run.dir={folder / 'run'}"}
    program = ["-m", f"benchmarks.goodput.{module}", name, str(folder), str(period)]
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
    counts = {"kills": num_kills, "steps": steps[-1].number + 1, "seconds": steps[-1].ended - launched}
    return {"contender": name, **counts, "lost": lost_time(launched, steps, kills)}


def read_steps(folder: Path, rank: int) -> list[TimedStep]:
    """All that this rank has made in any start."""
    log = folder / f"steps-{rank}"
    lines = map(str.split, log.read_text().split("\n")[:-1] if log.exists() else [])
    return [TimedStep(int(pid), int(number), float(began), float(ended)) for pid, number, began, ended in lines]


def tables_of(results: Sequence[Mapping[str, Any]]) -> dict[str, list[list[str]]]:
    """A line for each run."""
    goodput = [["contender", "seconds", "kills", "steps that count", "goodput", "strict goodput"]]
    parts = [["contender", *PARTS, "in all"]]
    for result in results:
        name, seconds, lost = result["contender"], result["seconds"], result["lost"]
        total = sum(lost.values())
        shares = [f"{1 - value / seconds:.1%}" for value in (total - lost["slower steps"], total)]
        goodput.append([name, f"{seconds:.0f}", str(result["kills"]), str(result["steps"]), *shares])
        parts.append([name, *(f"{value:.1f}" for value in (*lost.values(), total))])
    return {"Goodput": goodput, "Lost seconds": parts}


if __name__ == "__main__":
    main()
