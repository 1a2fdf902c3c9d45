"""Runs parts one after the other, and ends with the counts and the time of each, and the reasons of skips."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import textwrap
import time
from collections import Counter
from pathlib import Path
from subprocess import PIPE, STDOUT

from scripts.tiers.parts import Command, Parts
from scripts.tiers.record import Record

NO_TESTS = 5  # an exit code of pytest
COLOURS = re.compile(r"\x1b\[[\d;]*m")  # under mpirun, pytest writes to a terminal
COUNTS = re.compile(r"^=+ (.* in [\d.]+s.*?) =+\r?$", re.MULTILINE)
SKIPS = re.compile(r"^SKIPPED \[(\d+)\] .*?\.py(?::\d+)?: (.*?)\r?$", re.MULTILINE)  # of pytest's option -rs
HEADING = "Summary of the parts"  # .ci/run repeats all that follows it
OVER_BUDGET = "too many launches: mark a test slow, or raise the budget in scripts/tiers/parts.py if CI has the time"
LAST_LINES = 12  # of a command that has failed, which are repeated at the end


def run_parts(parts: Parts, has_emulator: bool, record: Record | None = None, resume: bool = False) -> int:
    """Run all parts, also after a failure; returns the exit code. `resume` leaves out those that the record has."""
    summary, failed, endings = [], [], []
    skips: Counter[tuple[str, str]] = Counter()
    begun = time.monotonic()
    for name, commands in parts.items():
        if record and resume and record.has_passed(name):
            summary.append(f"{name:<18} passed earlier")
            continue
        if record:
            record.forget(name)

        is_whole = True
        for command in commands:
            if command.needs_emulator and not has_emulator:
                summary.append(f"{name:<18} NOT RUN: it needs a CPU build of torch; see the top of the Makefile")
                is_whole = False
                continue
            print(f"\n[{name}] {textwrap.shorten(command.line, 300)}", flush=True)
            code, output, num_launches = _run(command)
            counts = ["no counts", *COUNTS.findall(output)][-1]
            for number, reason in SKIPS.findall(output):
                skips[name, reason] += int(number)
            if command.most_launches is not None:
                counts += f"; {num_launches} of {command.most_launches} launches"
                if num_launches > command.most_launches and not code:
                    code, output = 1, OVER_BUDGET
            if code == 0 or (code == NO_TESTS and command.may_be_empty):
                summary.append(f"{name:<18} {counts}")
                continue
            summary.append(f"{name:<18} FAILED with exit code {code}: {counts}")
            endings += [f"[{name}] ended with:", *output.splitlines()[-LAST_LINES:], ""]
            failed.append(name)
            is_whole = False

        if record and is_whole and not record.add(name):
            summary.append(f"{name:<18} not recorded: files have changed since the start")

    verdict = f"FAILED: {' '.join(dict.fromkeys(failed))}" if failed else "passed"
    skipped = [f"{name:<18} {number} skipped: {reason}" for (name, reason), number in skips.items()]
    print("", *endings, HEADING, *skipped, *summary, f"{verdict} ({time.monotonic() - begun:.0f} s)", sep="\n")
    return 1 if failed else 0


def _run(command: Command) -> tuple[int, str, int]:
    """Show its output as it comes; returns its exit code, the output without colours, and its launches."""
    output = b""
    # A killed mpirun leaves a folder with its process id, and a later one with the same id then fails to start.
    with tempfile.TemporaryDirectory(prefix="mpirun-", ignore_cleanup_errors=True) as folder:
        launches = Path(folder, "launches")  # tests/conftest.py adds a line for each
        launches.touch()
        environment = {**os.environ, "PRTE_MCA_prte_tmpdir_base": folder, "HPCTRAIN_TEST_LAUNCHES": str(launches)}
        with subprocess.Popen(command.line, shell=True, stdout=PIPE, stderr=STDOUT, env=environment) as process:
            assert process.stdout is not None
            while chunk := os.read(process.stdout.fileno(), 1 << 16):
                output += chunk
                sys.stdout.buffer.write(chunk)
                sys.stdout.flush()
        num_launches = len(launches.read_text().splitlines())
    return process.returncode, COLOURS.sub("", output.decode(errors="replace")), num_launches
