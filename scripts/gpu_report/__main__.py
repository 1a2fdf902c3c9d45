"""Run the tests or the benchmarks for GPUs, and write one file to attach to a report.

The file has a part for the machine and one for each target. A run replaces only those that it makes, after each step,
so what was found stays when a later step hangs or the allocation ends.
"""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.harness.machine import ROOT, describe_machine
from hpctrain.launch.host import gpu_names
from scripts.gpu_report.machine import describe_gpus, run_doctor, torch_facts
from scripts.gpu_report.page import Progress, fenced, write_part
from scripts.gpu_report.process import run
from scripts.gpu_report.tests import run_tests

BENCHMARKS = ["gpu_step_time", "gpu_collectives", "gpu_tuning", "gpu_cupy"]
TITLES = {"test-gpu": "Tests", "bench-gpu": "Benchmarks"}
BENCHMARK_SILENT_SECONDS = 1900.0  # a little more than the benchmarks allow a launch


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
    description = describe_gpus({**machine, **facts})
    write_part(asked.out, "machine", f"## Machine\n\n{description}")
    doctor, is_healthy = run_doctor(num_gpus)
    write_part(asked.out, "machine", f"## Machine\n\n{description}\n\n{doctor}")
    problems = [] if num_gpus else ["torch finds no GPU here"]
    if not is_healthy:
        problems.append("`doctor --gpu` has failed")

    for target in dict.fromkeys(asked.targets):
        heading = f"## {TITLES[target]}\n\n`make {target}` on commit {machine['git']}, "
        heading += f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC. GPUs: {facts['GPUs of torch']}.\n\n"
        if not num_gpus and not gpu_names():  # with a GPU that only torch lacks, CuPy may still work
            write_part(asked.out, target, f"{heading}Not run: there is no GPU here.")
            continue
        if target == "test-gpu":
            steps = run_tests(asked.tests, asked.silent_seconds)
        else:
            steps = run_benchmarks(asked.benchmarks)
        progress = Progress("", "nothing has run")
        unfinished = f"{heading}**This part is incomplete: the command has not ended.**\n\n"
        write_part(asked.out, target, unfinished)
        try:
            for progress in steps:
                write_part(asked.out, target, unfinished + progress.text)
        except KeyboardInterrupt:
            interrupted = f"{heading}**This part is incomplete: the command was interrupted.**\n\n"
            write_part(asked.out, target, interrupted + progress.text)
            raise
        write_part(asked.out, target, heading + progress.text)
        if progress.problem:
            problems.append(progress.problem)
    return problems


def run_benchmarks(commands: list[str]) -> Iterator[Progress]:
    """Each command is the name of a benchmark with its options. One that fails keeps the tables that it has."""
    sections, failed = [], []
    for command in commands:
        name, *options = shlex.split(command)
        with tempfile.TemporaryDirectory() as folder:
            words = [sys.executable, "-m", f"benchmarks.{name}", *options, "--results", folder]
            ended = run(words, BENCHMARK_SILENT_SECONDS)
            pages = [page.read_text() for page in sorted(Path(folder).glob("*/*.md"))]
        sections.append(f"### {command}")
        if ended.failure:
            failed.append(name)
            sections.append(f"**Failed: {ended.failure}.**\n\n{fenced(ended.output)}")
        for page in pages:
            body = page.partition("\n")[2].partition("## Measured on")[0]  # the part for the machine says that
            sections.append(body.replace("\n## ", "\n#### ").strip())
        yield Progress("\n\n".join(sections), f"failed benchmarks: {', '.join(failed)}" if failed else "")


def _arguments(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m scripts.gpu_report", description=__doc__)
    parser.add_argument("targets", nargs="+", choices=TITLES)
    parser.add_argument("--out", type=Path, default=ROOT / "gpu-report.md")
    parser.add_argument("--tests", type=shlex.split, default="tests/gpu", help="the arguments that select tests")
    parser.add_argument("--benchmarks", nargs="+", default=BENCHMARKS, help="each a name with its options")
    parser.add_argument("--silent-seconds", type=float, default=1000.0, help="after which a test counts as hanging")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
