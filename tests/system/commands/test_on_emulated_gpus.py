"""`doctor --gpu`, `make bench-gpu` and the drop-ins, launched as users do, on emulated GPUs."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

Launch = Callable[..., Any]


@pytest.fixture
def emulated(emulated_gpus: dict[str, str], repository: Path, tmp_path: Path) -> dict[str, str]:
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho emulated; echo emulated\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    return {
        **emulated_gpus,
        "PYTHONPATH": f"{repository}:{emulated_gpus['PYTHONPATH']}",
        "PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}",
    }


def doctor(launch: Launch, env: dict[str, str], code: int = 0, before: str = "") -> str:
    program = f"{before}\nfrom hpctrain.doctor.__main__ import main\nraise SystemExit(main(['--gpu']))"
    done = launch(sys.executable, "-c", program, ranks=2, env=env, timeout=300)
    assert done.returncode == code, done.stdout + done.stderr
    return " ".join(done.stdout.split())


@pytest.mark.slow
def test_the_doctor_tries_each_path(launch: Launch, emulated: dict[str, str]) -> None:
    text = doctor(launch, emulated)
    assert "ok torch rank 1 node 0, cuda:1, " in text
    assert re.findall(r"ok torch (\w+) equals the host's sum; 25\S* MiB at \S+ GB/s", text) == ["nccl", "staged"]
    assert "ok torch cuda_aware not available: " in text
    assert "ok torch uses nccl" in text


@pytest.mark.slow
def test_the_doctor_on_a_shared_gpu_with_a_wrong_sum(launch: Launch, emulated: dict[str, str]) -> None:
    broken = "from hpctrain.collectives.device.staged import StagedPath; StagedPath.all_reduce = lambda *_: None"
    text = doctor(launch, emulated | {"CUDA_VISIBLE_DEVICES": "0"}, 2, broken)
    assert "warning torch nccl not available: ranks 0 and 1 share GPU" in text
    assert "problem torch staged up to 1001 of 1001 numbers differ from the host's sum, on ranks 0-1" in text
    assert "warning torch uses staged" in text


@pytest.mark.slow
def test_the_doctor_without_a_gpu(launch: Launch, repository: Path) -> None:
    text = doctor(launch, {"PYTHONPATH": str(repository), "CUDA_VISIBLE_DEVICES": ""}, 2)
    assert "problem gpu paths none can be tried. torch: " in text


@pytest.mark.slow
@pytest.mark.parametrize(("num_gpus", "backends"), [(2, "nccl hpctrain mpi mpi+nccl horovod"), (1, "hpctrain horovod")])
def test_drop_ins(launch: Launch, emulated: dict[str, str], repository: Path, num_gpus: int, backends: str) -> None:
    program = str(repository / "tests/support/programs/drop_ins_on_gpus.py")
    done = launch(sys.executable, program, str(num_gpus), *backends.split(), ranks=2, env=emulated, timeout=300)
    assert done.returncode == 0, done.stderr
    bytes_to_host = 4 if num_gpus == 1 else 0
    expected = [{name: [0.5, bytes_to_host, [rank % num_gpus]] for name in backends.split()} for rank in range(2)]
    assert json.loads(done.stdout.splitlines()[-1]) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "contenders"),
    [
        (
            "gpu_step_time",
            "--width 64 --depth 2 --context 8 --vocabulary 32 --batch 2 --steps 1",
            {"ddp_25", "replicas", "fsdp2", "shard_gradients", "shard_parameters"},
        ),
        ("gpu_collectives", "--sizes 4KiB", {"nccl", "staged 2 MiB", "copied"}),
    ],
)
def test_benchmarks(
    launch: Launch, emulated: dict[str, str], tmp_path: Path, name: str, options: str, contenders: set[str]
) -> None:
    """They fail if losses or sums differ."""
    arguments = [*options.split(), "--ranks", "2", "--repeats", "1", "--results", str(tmp_path)]
    done = launch(sys.executable, "-m", f"benchmarks.{name}", *arguments, env=emulated, timeout=500)
    assert done.returncode == 0, done.stderr
    lines = (tmp_path / name / "result.jsonl").read_text().splitlines()
    assert contenders <= {json.loads(line).get("contender") for line in lines}


@pytest.mark.slow
def test_the_benchmark_of_jobs(launch: Launch, emulated: dict[str, str], tmp_path: Path) -> None:
    options = "--models", "cnn", "--only", "job$|loop$|lightning", "--repeats", "1", "--results", str(tmp_path)
    done = launch(sys.executable, "-m", "benchmarks.gpu_jobs", *options, env=emulated, timeout=500)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = [line.split() for line in done.stdout.splitlines() if line.startswith("cnn")]
    assert [(row[2], row[-1]) for row in rows] == [(name, "35,914") for name in ("job", "loop", "lightning")]


@pytest.mark.slow
@pytest.mark.parametrize(("variable", "path"), [("NCCL_HOSTID=$$", "nccl"), ("NCCL_HOSTID=same", "staged")])
def test_ranks_on_one_gpu_use_nccl_if_it_takes_them_for_two_hosts(
    launch: Launch, emulated: dict[str, str], variable: str, path: str
) -> None:
    program = "import hpctrain, torch; g = hpctrain.init(); print(g.describe_path(torch.ones(1, device=g.device)))"
    command = "sh", "-c", f'{variable} exec "$@"', "sh", sys.executable, "-c", program
    done = launch(*command, ranks=2, env=emulated | {"CUDA_VISIBLE_DEVICES": "0"}, timeout=300)
    assert [line.split()[0] for line in done.stdout.splitlines()] == [path] * 2


@pytest.mark.slow
def test_the_report_has_the_machine_the_tests_and_the_tables(
    launch: Launch, emulated: dict[str, str], tmp_path: Path
) -> None:
    report = tmp_path / "report.md"
    tuning = "gpu_tuning --width 128 --depth 1 --median 6 --batch 3 --steps 1 --repeats 1"
    options = [f"--out={report}", "--files=test_gpu_group", "-k=not cupy", "--benchmarks", tuning]
    command = sys.executable, "-m", "scripts.gpu_report", "test-gpu", "bench-gpu", *options
    done = launch(*command, env=emulated | {"CUDA_VISIBLE_DEVICES": "0,1"}, timeout=500)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, str(report))
    text = " ".join(report.read_text().split())
    for expected in ("2 x Emulated GPU", "- NCCL: 2.", "- transformers: ", "Tests: 2 passed."):
        assert expected in text
    assert "| padded | unpadded |" in text
