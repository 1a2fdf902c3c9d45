"""Feeds changed files to the readers of hpctrain. The exit code is 1 if a case fails."""

from __future__ import annotations

import multiprocessing
import os
import sys
import tempfile
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from contextlib import nullcontext
from multiprocessing.connection import wait
from pathlib import Path
from random import Random
from typing import NoReturn

from support.fuzz.harness import Harness, load_codecs
from support.fuzz.target import Target

_MOST_CASE_BYTES = 2**16


def main(arguments: Sequence[str] | None = None) -> int:
    parser = ArgumentParser("python -m support.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", help="default: all")
    parser.add_argument("--cases", type=int, default=1_000_000, help="of these targets together")
    parser.add_argument("--jobs", type=int, default=1, help="targets that run at the same time")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--atheris", action="store_true", help="coverage guides the mutations")
    parser.add_argument("--findings", type=_absolute, default="build/fuzz", help="the folder for cases that fail")
    parser.add_argument("--replay", type=_absolute, help="run only this file of such a folder")
    given = parser.parse_args(arguments)
    known = _targets(given.atheris and not given.replay)
    names = [given.replay.name.partition("-")[0]] if given.replay else given.targets or [*known]
    if not {*names} <= {*known}:
        parser.error(f"the targets are {', '.join(known)}")
    load_codecs()
    processes = {}
    with tempfile.TemporaryDirectory(prefix="fuzz-") as folder:
        for name in names:
            while len(running := multiprocessing.active_children()) >= max(given.jobs, 1):
                wait([process.sentinel for process in running])
            num_cases = given.cases * known[name].percent // sum(known[other].percent for other in names)
            work = known[name], Path(folder, name).resolve(), num_cases, given
            processes[name] = multiprocessing.get_context("fork").Process(target=_fuzz, args=work)
            processes[name].start()
        for process in processes.values():
            process.join()
    failed = [name for name, process in processes.items() if process.exitcode]
    print(f"failed: {', '.join(failed)}" if failed else "no case failed", flush=True)
    return int(bool(failed))


def _absolute(path: str) -> Path:
    return Path(path).absolute()


def _targets(with_coverage: bool) -> dict[str, Target]:
    if with_coverage:
        import atheris
    with atheris.instrument_imports(["hpctrain"], enable_loader_override=False) if with_coverage else nullcontext():
        from support.fuzz import checkpoints, communication, data, private, settings
    modules = settings, data, checkpoints, communication, private
    return {target.name: target for module in modules for target in module.TARGETS}


def _fuzz(target: Target, folder: Path, num_cases: int, given: Namespace) -> NoReturn:
    (folder / "files").mkdir(parents=True)
    harness = Harness(target, folder / "files", given.findings)
    if given.replay:
        harness.run(given.replay.read_bytes())
    elif given.atheris:
        _guided(harness, folder / "corpus", num_cases, given)
    else:
        random = Random(given.seed)
        for _ in range(num_cases):
            harness.run(target.mutate(harness.valid_case(random), random)[:_MOST_CASE_BYTES])
    _finish(harness)


def _guided(harness: Harness, corpus: Path, num_cases: int, given: Namespace) -> None:
    import atheris

    def run(case: bytes) -> None:
        harness.run(case)
        if harness.counts.total() >= num_cases:
            _finish(harness)  # libFuzzer never returns

    def change_bytes(content: bytes, _: Random) -> bytes:
        return atheris.Mutate(content, len(content) + 16)

    def mutate(case: bytes, most: int, seed: int) -> bytes:
        random = Random(seed)
        if random.random() < 0.5:  # most of libFuzzer's corpus ends at a first check
            case = harness.valid_case(random)
        return harness.target.mutate(case, random, change_bytes)[:most]

    corpus.mkdir()
    given.findings.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(harness.seeds):
        (corpus / str(number)).write_bytes(seed)
    flags = [f"-seed={given.seed}", f"-max_len={_MOST_CASE_BYTES}", "-timeout=300", "-verbosity=0", "-reload=0"]
    flags += ["-mutate_depth=2", f"-artifact_prefix={given.findings / harness.target.name}-"]
    atheris.Setup([sys.argv[0], str(corpus), *flags], run, custom_mutator=mutate)
    atheris.Fuzz()


def _finish(harness: Harness) -> NoReturn:
    counts = ", ".join(f"{count} {outcome}" for outcome, count in harness.counts.items())
    print(f"{harness.target.name}: {harness.counts.total()} cases: {counts}; {time.process_time():.1f} s", flush=True)
    os._exit(bool(harness.counts["failed"]))


if __name__ == "__main__":
    sys.exit(main())
