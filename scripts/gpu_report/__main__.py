"""Run the tests or the benchmarks for GPUs, and write one file to attach to a report.

The file has a section for the machine and one for each part. A run replaces only the sections that it makes, every few
seconds, so what was found stays when the allocation ends.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from threading import Event, Timer

from benchmarks.harness.machine import ROOT, describe_machine
from hpctrain.launch.host import gpu_names
from scripts.gpu_report.machine import describe_gpus, torch_facts
from scripts.gpu_report.page import Progress, fenced, write_section
from scripts.gpu_report.parts import BENCHMARK_PARTS, TEST_PARTS
from scripts.gpu_report.process import run
from scripts.gpu_report.tests import run_tests

PARTS = {"test-gpu": TEST_PARTS, "bench-gpu": BENCHMARK_PARTS}


def main(arguments: list[str] | None = None) -> int:
    """Return 0 if torch has a GPU and nothing has failed."""
    asked = _arguments(arguments)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    # In an allocation the ranks must start on this node, and not as tasks of the step that runs the shell.
    for name in [name for name in os.environ if name.startswith(("SLURM_", "PMI_", "PMIX_"))]:
        del os.environ[name]
    try:
        problems = _write_report(asked)
    except KeyboardInterrupt:
        problems = ["interrupted"]
    print("\n" + ("; ".join(problems) or "Nothing has failed") + ". Please attach this file to your report:")
    print(asked.out.resolve())
    return int(bool(problems))


def _write_report(asked: argparse.Namespace) -> list[str]:
    """Return what has gone wrong."""
    machine, (facts, num_gpus) = describe_machine(), torch_facts()
    write_section(asked.out, "machine", f"## Machine\n\n{describe_gpus({**machine, **facts})}")
    problems = [] if num_gpus else ["torch finds no GPU here"]

    for target in dict.fromkeys(asked.targets):
        parts = [part for part in PARTS[target] if part in (asked.parts or PARTS[target])]
        if not parts:
            continue
        name = " ".join([target, *parts])
        heading = f'## make {target} PART="{" ".join(parts)}"\n\nOn commit {machine["git"]}, '
        heading += f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC. GPUs: {facts['GPUs of torch']}.\n\n"
        if not num_gpus and not gpu_names():  # with a GPU that only torch lacks, CuPy may still work
            write_section(asked.out, name, f"{heading}Not run: there is no GPU here.")
            continue
        seconds = asked.seconds or 420 * len(parts)
        if target == "test-gpu":
            steps = _tests(asked, parts, num_gpus, seconds)
        else:
            steps = run_benchmarks(
                asked.benchmarks or [its for part in parts for its in BENCHMARK_PARTS[part]], seconds
            )
        progress = Progress("", "nothing has run", "")
        unfinished = f"{heading}**This section is incomplete: the command has not ended.**\n\n"
        write_section(asked.out, name, unfinished)
        try:
            for progress in steps:
                write_section(asked.out, name, unfinished + progress.text)
        except KeyboardInterrupt:
            interrupted = f"{heading}**This section is incomplete: the command was interrupted.**\n\n"
            write_section(asked.out, name, interrupted + progress.text)
            raise
        finally:
            steps.close()  # which ends its processes
        write_section(asked.out, name, heading + progress.text)
        print(f"\n{progress.short}", flush=True)
        if progress.problem:
            problems.append(progress.problem)
    return problems


def _tests(asked: argparse.Namespace, parts: list[str], num_gpus: int, seconds: float) -> Iterator[Progress]:
    pieces = [piece for part in parts for piece in TEST_PARTS[part](num_gpus) if re.search(asked.files, piece.title)]
    pieces = [piece._replace(words=(*piece.words, "-k", asked.k)) for piece in pieces]
    # The pieces share the cores. A test gives up its ranks before it is ended itself, and so shows where they hang.
    os.environ.update(OMP_NUM_THREADS="1", TORCHINDUCTOR_COMPILE_THREADS="1")
    os.environ["HPCTRAIN_TEST_LAUNCH_SECONDS"] = str(0.8 * asked.silent_seconds)
    return run_tests(pieces, asked.lanes, asked.silent_seconds, seconds)


def run_benchmarks(commands: list[str], seconds: float) -> Iterator[Progress]:
    """Each command is the name of a benchmark with its options. One that fails keeps the tables that it has."""
    sections, failed, outputs = [], [], []
    deadline = time.monotonic() + seconds
    for command in commands:
        print(f"measuring {command}", flush=True)
        name, *options = shlex.split(command)
        stop = Event()
        limit = Timer(deadline - time.monotonic(), stop.set)
        limit.daemon = True
        limit.start()
        with tempfile.TemporaryDirectory() as folder:
            ended = run([sys.executable, "-m", f"benchmarks.{name}", "--results", folder, *options], seconds, stop=stop)
            pages = [page.read_text() for page in sorted(Path(folder).glob("*/*.md"))]
        sections.append(f"### {command}")
        outputs.append(ended.output)
        if ended.failure:
            failed.append(name)
            sections.append(f"**Failed: {ended.failure}.**\n\n{fenced(ended.output)}")
        for page in pages:
            body = page.partition("\n")[2].partition("## Measured on")[0]  # the section for the machine says that
            sections.append(body.replace("\n## ", "\n#### ").strip())
        problem = f"failed benchmarks: {', '.join(failed)}" if failed else ""
        yield Progress("\n\n".join(sections), problem, "\n".join(outputs))


def _arguments(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m scripts.gpu_report", description=__doc__)
    add = parser.add_argument
    add("targets", nargs="+", choices=PARTS)
    add("--parts", nargs="*", choices=[*TEST_PARTS, *BENCHMARK_PARTS], help="default: all")
    add("--out", type=Path, default=ROOT / "gpu-report.md")
    add("--seconds", type=float, help="after which a target is ended; default: 420 for each of its parts")
    add("--files", default="", metavar="REGEX", help="selects files of tests by their names")
    add("-k", default="", metavar="EXPRESSION", help="selects tests, as in pytest")
    cores = len(os.sched_getaffinity(0))
    add("--lanes", type=int, default=min(12, max(1, 3 * cores // 4)), help="processes of pytest at a time")
    add("--silent-seconds", type=float, default=200.0, help="after which a test counts as hanging")
    add("--benchmarks", nargs="+", help="instead of those of the parts: each a name with its options")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
