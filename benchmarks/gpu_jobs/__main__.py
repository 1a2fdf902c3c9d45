"""How long does the step of a job take on one GPU, beside a plain loop, Lightning and Trainer?

The contenders of a row train the same model at the same precision, with fused Adam or AdamW, and language models with
clipping. In bfloat16 a job has bf16_mixed, and the others have autocast. Only convolutions use TF32.

A job's time includes its loader, its metrics and its log. Lightning and Trainer have a DataLoader. The loops do less:
they copy the same batch from pinned memory in each step, and never read a loss. loop_compiled compiles the whole model
with its loss, and has channels_last and cudnn.benchmark. loop_graph replays that step from a CUDA graph.

Each contender is a process. They take turns of a quarter of a second or more. "kernels" is the time in which the GPU
computes or copies, "launches" counts these operations, and "waits" counts how often the host waits for them, all from
torch's profiler. "peak" is the memory of the tensors (for CuPy, of its pool), and "plan" the estimate of hpctrain plan.
A save writes the weights and the optimizer's state to the disk, once; the loop uses torch.save.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from benchmarks.gpu_jobs.table import table
from benchmarks.gpu_jobs.workloads import WORKLOADS
from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.machine import ROOT
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import read_environment, result_files
from benchmarks.harness.samples import Sample, append_samples, read_samples
from hpctrain.launch.host import gpu_names

LONGEST_TURN_SECONDS = 60


class Contender:
    """A process of contender.py. After a failure or a hang it gives no more answers, and the others go on."""

    def __init__(self, model: str, precision: str, name: str, inputs: Path, logs: Path) -> None:
        self.case, self.name = {"model": model, "precision": precision}, name
        self.log = logs / f"{model}-{precision}-{name}.log"
        self.has_failed = False
        reading, writing = os.pipe()
        self._answers = os.fdopen(reading)
        folder = tempfile.mkdtemp(dir=inputs.parent)
        words = model, precision, name, inputs, folder, str(writing)
        threads = {"OMP_NUM_THREADS": "4", "TORCHINDUCTOR_COMPILE_THREADS": "4", "HF_HUB_OFFLINE": "1"}
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "benchmarks.gpu_jobs.contender", *words],
                cwd=ROOT,
                env=os.environ | threads,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                pass_fds=[writing],
                bufsize=0,
            )
        os.close(writing)

    def ask(self, order: str, repeat: int = 0) -> list[Sample]:
        """Give it the GPU until it has answered."""
        if not self.has_failed and self.process.poll() is None:
            self.process.stdin.write(f"{order}\n".encode())
        values = self.answer(LONGEST_TURN_SECONDS)
        return [Sample({**self.case, "measured": name}, self.name, repeat, value) for name, value in values.items()]

    def answer(self, seconds: float) -> dict[str, float]:
        if self.has_failed:
            return {}
        if select.select([self._answers], [], [], max(seconds, 0))[0] and (line := self._answers.readline()):
            return json.loads(line)
        self.has_failed = True
        self.end()
        print(f"{self.log.stem} has failed or is late:", *self.log.read_text().splitlines()[-12:], sep="\n  ")
        return {}

    def end(self) -> None:
        self.process.kill()
        self.process.wait()


def main() -> None:
    """Measure, and publish."""
    asked = _arguments()
    if not gpu_names():
        raise SystemExit("there is no GPU here: `hpctrain doctor --gpu` says more")
    with result_files("gpu_jobs", asked) as files, tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        began = time.monotonic()
        logs = files.data.with_name("logs")
        logs.mkdir(parents=True, exist_ok=True)
        contenders = []
        for contender in start(asked, Path(folder), logs):
            stack.callback(contender.end)
            contenders.append(contender)
        files.begin({"GPU": gpu_names()[0]})
        for contender in contenders:
            contender.answer(began + asked.start_seconds - time.monotonic())
        print(f"the contenders have started in {time.monotonic() - began:.0f} s", flush=True)
        try:
            for repeat in range(asked.repeats):
                for contender in contenders:
                    append_samples(files.data, contender.ask("time", repeat))
            for contender in contenders:
                append_samples(files.data, contender.ask("look"))
        finally:
            rows = table(read_samples(files.data))
            files.page.write_text(page("gpu_jobs", __doc__.strip(), {"Steps": rows}, read_environment(files.data)))
            print(aligned(rows))
        if failed := [contender.log.stem for contender in contenders if contender.has_failed]:
            raise SystemExit(f"failed: {', '.join(failed)}")


def start(asked: argparse.Namespace, folder: Path, logs: Path) -> Iterator[Contender]:
    """The contenders of a model start as soon as its inputs are written."""

    def write_inputs(model: str) -> Path:
        (folder / model).mkdir()
        WORKLOADS[model].write_inputs(folder / model)
        return folder / model

    with ThreadPoolExecutor(1) as pool:
        for model, inputs in zip(asked.models, pool.map(write_inputs, asked.models), strict=True):
            for precision, names in WORKLOADS[model].contenders.items():
                further = [name.partition(":")[2] for name in asked.also if name.startswith(f"{model}:")]
                for name in [*names.split(), *further]:
                    if re.search(asked.only, f"{model} {precision} {name}"):
                        yield Contender(model, precision, name, inputs, logs)


def _arguments() -> argparse.Namespace:
    made = parser(__doc__, repeats=5)
    add = made.add_argument
    add("--models", type=some_of(WORKLOADS), default="cnn,gpt1m", help="comma-separated; they share the GPU's memory")
    add("--only", default="", metavar="REGEX", help='selects contenders by a text such as "cnn float32 loop_graph"')
    add("--also", nargs="+", default=[], metavar="MODEL:JOB+SETTING", help="such as cnn:job+training.tf32=false")
    add("--start-seconds", type=positive, default=240, help="after which a contender that still compiles is left out")
    return made.parse_args()


if __name__ == "__main__":
    main()
