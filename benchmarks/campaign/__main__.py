"""Measures every figure of README and the manual on one clean commit, and replaces the kept results with them.

The machine must be idle. The same command resumes a campaign that was interrupted, or in which a part failed. The kept
results change only when all parts are complete; `make docs` then copies them into the pages. A timed part whose
quartiles lie far apart is measured a second time: benchmarks/README.md has the rule.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from benchmarks.campaign.attempts import SECOND_ATTEMPT, keep_steadier_attempt, needs_second_attempt
from benchmarks.campaign.load import IDLE_CORES, Load
from benchmarks.campaign.needs import missing
from benchmarks.campaign.parts import PARTS, Part
from benchmarks.campaign.progress import Progress
from benchmarks.campaign.stamps import fault_of
from benchmarks.harness.machine import ROOT, describe_machine
from benchmarks.harness.result_files import KEPT, LATEST, Environment
from benchmarks.reproduce import __main__ as reproduce

LOOK_SECONDS = 2.0
LOOKS = 30  # at a busy machine, before the campaign gives up


def main() -> None:
    """Check that everything is there, and run the campaign."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shakespeare", type=Path, help="Tiny Shakespeare: see docs/reproduced.md")
    parser.add_argument("--fashion-mnist", type=Path, help="its folder, if that is not the one of Debian's package")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=sorted({part.benchmark for part in PARTS}),
        metavar="BENCHMARK",
        help="measure and keep only the parts of these: %(choices)s",
    )
    asked = parser.parse_args()
    parts = [part for part in PARTS if not asked.only or part.benchmark in asked.only]
    data_options = []
    if asked.shakespeare:
        data_options += ["--shakespeare", str(asked.shakespeare.resolve())]
    if asked.fashion_mnist:
        data_options += ["--fashion-mnist", str(asked.fashion_mnist.resolve())]
    if lacking := missing({part.benchmark for part in parts}):
        refuse(f"the campaign needs {'; '.join(lacking)}")
    needs_data = any(part.benchmark in ("order", "reproduce") for part in parts)
    if needs_data and (problems := reproduce.data_problems(reproduce.parse([*reproduce.PARTS, *data_options]))):
        refuse("\n".join(problems))
    run_campaign(parts, data_options)


def run_campaign(parts: Sequence[Part], data_options: Sequence[str]) -> None:
    """Measure the parts that this commit lacks. If all are then complete, keep their results."""
    machine = describe_machine()
    if fault := fault_of(str(machine["git"]), ROOT):
        refuse(f"{fault}: commit your changes, so that the results can name what they measured")
    folder = LATEST / f"campaign-{machine['git']}"
    seconds = complete(parts, folder, machine, data_options)
    # Second attempts come last, when whatever disturbed the first is most likely over.
    if unsteady := [part for part in parts if needs_second_attempt(part, folder)]:
        print("second attempts, of the parts whose quartiles lie far apart:", flush=True)
        seconds += complete(unsteady, folder / SECOND_ATTEMPT, machine, data_options)
    for part in parts:
        keep_steadier_attempt(part, folder, KEPT)
    print(f"kept the results of {machine['git']}, which took {seconds / 60:.0f} minutes")


def complete(parts: Sequence[Part], folder: Path, machine: Environment, data_options: Sequence[str]) -> float:
    """Measure the parts that the folder lacks, and return the seconds that all took. Exits if any does not count."""
    folder.mkdir(parents=True, exist_ok=True)
    progress = Progress(folder, machine)
    if differences := progress.differences(machine):
        refuse(f"{differences}. Resume this campaign where it began, or remove {folder} to begin again")

    for number, part in enumerate(parts, 1):
        if progress.has(part):
            continue
        print(f"[{number}/{len(parts)}] {part.command}", flush=True)
        if part.is_timed:
            wait_until_idle()
        load, began = Load(), time.monotonic()
        fault = measure(part, folder, data_options)
        if not fault and part.is_timed and (cores := load.cores()) > IDLE_CORES:
            fault = f"other programs used {cores:.2f} cores meanwhile"
        if differences := progress.differences(describe_machine()):
            refuse(f"{differences}, so this part does not count. Undo the change, and run the same command again")
        if fault:
            print(f"  does not count: {fault}", flush=True)
        else:
            progress.add(part, time.monotonic() - began)

    if num_lacking := sum(not progress.has(part) for part in parts):
        sys.exit(f"{num_lacking} of {len(parts)} parts do not count. The same command measures only those again")
    return sum(progress.seconds.values())


def wait_until_idle() -> None:
    for _ in range(LOOKS):
        load = Load()
        time.sleep(LOOK_SECONDS)
        if (cores := load.cores()) <= IDLE_CORES:
            return
    refuse(f"other programs use {cores:.2f} cores, and may use {IDLE_CORES}. End them, and run the same command again")


def measure(part: Part, folder: Path, data_options: Sequence[str]) -> str | None:
    """Run the benchmark; returns what went wrong, if anything."""
    name, *options = shlex.split(part.command)
    command = [sys.executable, "-m", f"benchmarks.{name}", *options, "--results", str(folder)]
    if name == "reproduce":
        command += data_options
    elif name == "order" and "--fashion-mnist" in data_options:
        command += data_options[-2:]
    pages = [folder / f"{path}.md" for path in part.paths]
    for page in pages:
        page.unlink(missing_ok=True)
    log = folder / f"{part.paths[0].replace('/', '-')}.log"
    # The stamp names this checkout, so an hpctrain that is installed from elsewhere must not be the one that runs.
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with log.open("wb") as output:
        code = subprocess.run(command, cwd=ROOT, env=environment, stdout=output, stderr=output, check=False).returncode
    # To run a published result again until it matches would hide the miss.
    is_accepted = code == 0 or (name == "reproduce" and code == reproduce.MISSED)
    if is_accepted and all(page.exists() for page in pages):
        return None
    return f"it ended with exit code {code}, see {log}"


def refuse(message: str) -> NoReturn:
    print(message, file=sys.stderr)
    sys.exit(2)


if __name__ == "__main__":
    main()
