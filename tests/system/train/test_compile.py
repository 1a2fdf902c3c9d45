"""With `training.compile`, one rank of a node compiles each graph."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import json, pathlib
from hpctrain.launch.world import join
world = join()
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of
training = "compile=true", "precision=bf16_mixed", "max_steps=3"
others = "model.kind=mlp", "model.dropout=0", "data.test_fraction=0", "run.curves=false"
loaded = load_continued(None, [*others, *(f"training.{setting}" for setting in training)])
run_job(run_of(loaded.job, world), loaded)
from torch._dynamo.utils import counters
pathlib.Path(f"counts-{world.group.rank}.json").write_text(json.dumps(counters["inductor"]))
"""


def test_the_other_rank_finds_both_passes_in_the_cache(launch: Callable, tmp_path: Path) -> None:
    cache = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache")}
    done = launch("python", "-c", SCRIPT, ranks=2, cwd=tmp_path, env=cache, timeout=450)
    assert done.returncode == 0, done.stderr
    counts = [json.loads(path.read_text()) for path in tmp_path.glob("counts-*.json")]
    found = sorted((rank.get("fxgraph_cache_miss", 0), rank.get("fxgraph_cache_hit", 0)) for rank in counts)
    assert found == [(0, 2), (2, 0)]
