"""On any mesh, exactly one rank gets the whole outputs of each sample."""

from dataclasses import replace

import numpy as np
import pytest
from support.trainers import trainer_of

from hpctrain.job.load import load_job
from hpctrain.train.evaluation import compute_outputs, evaluate

FEW = "data.test_fraction=0.005"
MODELS = {
    "cnn": f"model.channels=[2] model.hidden=[4] {FEW}",
    "unet": f"model.kind=unet model.channels=[2] model.hidden=[] data.source=burgers data.grid=[20,16] {FEW}",
    "text": "model.kind=transformer model.layers=2 model.heads=2 model.width=8 model.hidden=[] model.channels=[] "
    "data.source=text data.path=TEXT data.context=5",
    "factory": f"model.factory=support.scored_tasks:network {FEW}",
    "task": "task.factory=support.scored_tasks:Classifier",
    "step": "task.factory=support.scored_tasks:WithStep",
}
CASES = [
    *(
        f"{model} model.engine={engine} parallel.{axis}=2"
        for model, axes in {"cnn": "data domain pipeline", "unet": "domain", "text": "tensor domain"}.items()
        for axis in axes.split()
        for engine in ("numpy", "torch")
    ),
    *(
        f"{model} parallel.{how}"
        for model in ("factory", "task")
        for how in ("tensor=2", "pipeline=2", "shard=parameters")
    ),
    "step parallel.data=2",
]


def joined(world, pieces, name):
    pieces = [piece for of_rank in world.group.comm.gather_objects(pieces) for piece in of_rank]
    ids = np.concatenate([piece.ids for piece in pieces])
    assert sorted(ids) == [*range(len(ids))]
    values = [getattr(piece, name) for piece in pieces]
    return np.concatenate([value[1] if isinstance(value, list) else value for value in values])[np.argsort(ids)]


def outputs_and_targets(world, folder, settings):
    trainer = trainer_of(load_job(None, [*settings, "training.dtype=float64"]), world, folder)
    engine, plan = trainer.engine, trainer.plan
    loader = trainer.test_loader(plan.axes["data"])
    observed = []
    sums = evaluate(engine, plan, plan.axes["data"], loader, 8, lambda: False, observed.append)
    engine.loss = None
    computed = []
    for batch in loader.evaluation(8):
        computed += compute_outputs(engine, plan, replace(batch, targets=None))
    outputs = joined(world, computed, "outputs")
    assert len(outputs) == sums.samples
    return outputs, joined(world, [replace(piece, outputs=None) for piece in observed], "targets")


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
@pytest.mark.many_cases
@pytest.mark.parametrize("case", CASES)
def test_outputs_are_those_of_one_rank(world, tmp_path, text, case):
    model, *settings = case.split()
    settings = [*MODELS[model].replace("TEXT", str(text)).split(), *settings]
    expected = outputs_and_targets(replace(world, group=world.group.alone()), tmp_path / "alone", settings[:-1])
    for array, of_one_rank in zip(outputs_and_targets(world, tmp_path, settings), expected, strict=True):
        np.testing.assert_allclose(array, of_one_rank, atol=1e-12)
