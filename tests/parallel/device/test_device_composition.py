"""Each strategy with each option that it allows: a job on GPUs has the losses and gradient norms of that on CPUs."""

import json
from zlib import crc32

import pytest
from support.runs_on_ranks import on_ranks  # noqa: F401

from hpctrain.job.composition_table import cells
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

pytestmark = [pytest.mark.on_gpu, pytest.mark.mpi(min_size=2)]

JOB = (
    "model.kind=mlp model.hidden=[16] data.prefetch=0 training.batch_size=48 training.max_steps=4 "
    "training.evaluate_every=0 run.progress=none run.curves=false run.log_every=1 training.dropout_masks=by_sample"
)
BY_CHANCE = {"… asynchronous", "… bounded", "hogwild"}  # no two runs are the same
IN_PAIRS = {"pipeline=2", "tensor=2", "domain=2"}
# torch rounds to 16 bits through float32, and NumPy directly: a few compressed numbers differ in their last bit.
ROUNDING = {"compression=fp16": 1e-5, "precision=bf16_mixed": 2**-8, "precision=fp16_mixed": 2**-11}


def cases():
    """`make test-features` has about every tenth."""
    for cell in cells():
        if not cell.refusal and cell.strategy not in BY_CHANCE and cell.option != "engine=numpy":
            name = f"{cell.strategy}-{cell.option}"
            marks = [pytest.mark.slow] * bool(crc32(name.encode()) % 10)
            yield pytest.param(cell, id=name, marks=marks + [pytest.mark.mpi(min_size=4)] * (cell.option in IN_PAIRS))


def metrics_of(world, folder, overrides):
    loaded = world.ranks.collect(lambda: load_continued(None, [*overrides, f"run.dir={folder}"], world.group.size))[0]
    run_job(run_of(loaded.job, world), loaded).synchronizer.close()
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return {(line["step"], key): x for line in lines for key, x in line.items() if key.endswith(("loss", "norm"))}


@pytest.mark.parametrize("cell", list(cases()))
def test_a_job_on_gpus_equals_that_on_cpus(world, folder, cell):
    is_mixed = cell.option.startswith("precision")
    overrides = [*JOB.split(), *cell.overrides, f"training.dtype={'float32' if is_mixed else 'float64'}"]
    if {"parallel.strategy=local_sgd", "parallel.strategy=diloco"} & {*overrides}:
        overrides.append("parallel.sync_every=2")
    found, expected = (metrics_of(world, folder / on, [*overrides, f"run.device={on}"]) for on in ("cuda", "cpu"))
    assert len(expected) >= 4
    assert found == pytest.approx(expected, rel=ROUNDING.get(cell.option, 1e-9))
