"""Runs parts one after the other, and ends with the counts of each."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
import time

from scripts.tiers.parts import Command, Parts
from scripts.tiers.record import Record

NO_TESTS = 5  # an exit code of pytest
COLOURS = re.compile(r"\x1b\[[\d;]*m")  # under mpirun, pytest writes to a terminal
COUNTS = re.compile(r"^=+ (.* in [\d.]+s.*?) =+\r?$", re.MULTILINE)


def run_parts(parts: Parts, has_emulator: bool, record: Record | None = None, resume: bool = False) -> int:
    """Run all parts, also after a failure; returns the exit code. `resume` leaves out those that the record has."""
    summary, failed = [], []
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
                summary.append(f"{name:<18} NOT RUN: the emulator needs a CPU build of torch")
                is_whole = False
                continue
            print(f"\n[{name}] {textwrap.shorten(command.line, 300)}", flush=True)
            has_passed, counts = _run(command)
            summary.append(f"{name:<18} {counts}")
            if not has_passed:
                failed.append(name)
                is_whole = False

        if record and is_whole and not record.add(name):
            summary.append(f"{name:<18} not recorded: files have changed since the start")

    verdict = f"FAILED: {' '.join(dict.fromkeys(failed))}" if failed else "passed"
    print("", *summary, f"{verdict} ({time.monotonic() - begun:.0f} s)", sep="\n")
    return 1 if failed else 0


def _run(command: Command) -> tuple[bool, str]:
    """Show its output as it comes; returns whether it has passed, and pytest's counts."""
    output = b""
    with subprocess.Popen(command.line, shell=True, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        while chunk := os.read(process.stdout.fileno(), 1 << 16):
            output += chunk
            sys.stdout.buffer.write(chunk)
            sys.stdout.flush()

    lines = COUNTS.findall(COLOURS.sub("", output.decode(errors="replace")))
    counts = lines[-1] if lines else "no counts"
    if process.returncode == 0 or (process.returncode == NO_TESTS and command.may_be_empty):
        return True, counts
    return False, f"FAILED with exit code {process.returncode}: {counts}"
