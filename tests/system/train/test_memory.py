"""What ranks share they hold once: their memory as the system counts it, while they train."""

from __future__ import annotations

import re
from collections.abc import Callable
from math import prod
from pathlib import Path
from typing import Any

import pytest
from support.waiting import wait_for

from hpctrain.comm.flight_log import read

RANKS = 2
WIDTH, DEPTH = 500, 17
LAYERS = (DEPTH - 1) * WIDTH**2 * 4  # bytes of the weights between hidden layers; the others are few
JOB = (
    *("model.kind=mlp", f"model.hidden={[WIDTH] * DEPTH}", f"comm.bucket_bytes={WIDTH**2 * 4}"),
    *("optimizer.name=adam", "training.epochs=1000", "run.log_every=1"),
)


@pytest.fixture
def memory(start: Callable, tmp_path: Path) -> Callable[..., float]:
    """Bytes a rank after some steps of a job with these settings. Pages that n processes map count as 1/n in each.

    Pages of files do not count: other programs that map the same libraries would change their share.
    """

    def memory(*settings: str) -> float:
        run_dir = tmp_path / "_".join(settings)
        job = start("python", "-m", "hpctrain.train", f"run.dir={run_dir}", *JOB, *settings, ranks=RANKS)
        metrics = run_dir / "metrics.jsonl"
        wait_for(lambda: job.process.poll() is not None or (metrics.exists() and metrics.read_text().count("\n") >= 3))
        assert job.process.poll() is None, job.stderr()
        processes = [read(file).pid for file in sorted((run_dir / "logs").glob("*.flight"))]
        assert len(processes) == RANKS
        counted = [Path(f"/proc/{process}/smaps_rollup").read_text() for process in processes]
        job.kill()
        pages = re.findall(r"^Pss_(?:Anon|Shmem): +(\d+) kB$", "\n".join(counted), re.MULTILINE)
        assert len(pages) == 2 * RANKS
        return 1024 * sum(map(int, pages)) / RANKS

    return memory


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "shards"),
    [("numpy", ["optimizer", "gradients"]), ("torch", ["optimizer"]), ("torch", ["gradients"])],
    ids=["numpy", "torch-optimizer", "torch-gradients"],
)
def test_what_ranks_share_they_hold_once(memory: Callable[..., float], engine: str, shards: list[str]) -> None:
    """Of two ranks each holds half of the weights and of both moments of Adam; sharded, half of the gradients too."""
    replicated = memory(f"model.engine={engine}", "parallel.gradient_sync=replicated")
    for shard in shards:
        saved = replicated - memory(f"model.engine={engine}", f"parallel.shard={shard}")
        assert saved > 0.8 * {"optimizer": 3, "gradients": 4}[shard] * LAYERS / RANKS, shard


@pytest.mark.parametrize("mesh", [{"tensor": 4}, {"pipeline": 4}], ids=str)
@pytest.mark.slow
def test_ranks_train_together_what_one_cannot_hold(
    launch: Callable, repository: Path, tmp_path: Path, mesh: dict[str, int]
) -> None:
    """A model of one's own; the limit, as `ulimit -d` sets one, is the same for all of them."""
    job = ["model.factory=large_model:network", "model.options={width=2000,depth=16}", "optimizer.name=sgd"]
    job += ["training.max_steps=2", "training.batch_size=32", "run.curves=false"]

    def train(ranks: int, *settings: str) -> Any:
        env = {"PYTHONPATH": str(repository / "tests/support/programs")}
        run_dir = f"run.dir={tmp_path}/{ranks}"
        return launch("python", "-m", "hpctrain.train", run_dir, *job, *settings, ranks=ranks, env=env, timeout=240)

    done = train(prod(mesh.values()), *(f"parallel.{axis}={size}" for axis, size in mesh.items()))
    assert done.returncode == 0, done.stderr
    if mesh == {"tensor": 4}:
        alone = train(1)
        assert alone.returncode in (1, 2)  # torch, or the memory that ranks share, is the first to ask for too much
        assert "allocate memory" in alone.stderr
