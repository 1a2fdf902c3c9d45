"""Jobs whose `model.factory` returns a model of `hpctrain.nn`: any mesh gives the result of one process."""

from dataclasses import replace

import pytest
from support.short_run import train

from hpctrain import ModelError

OWN = ("model.engine=numpy", "model.factory=support.own_layers:network", "optimizer.name=adam")


def factory(name):
    return f"model.factory=support.own_layers:{name}"


def check(world, folder, job, *meshes):
    alone = replace(world, group=world.group.alone())
    expected = train(alone, folder / f"alone-{world.group.rank}", *OWN, *job)
    for number, mesh in enumerate(meshes):
        assert train(world, folder / str(number), *OWN, *job, *mesh.split()) == pytest.approx(expected, rel=1e-9), mesh


def test_a_model_of_our_layers_is_the_built_in_one(world, tmp_path):
    mlp = "model.kind=mlp", "model.hidden=[16]", "model.dropout=0"
    built_in = train(world, tmp_path / "built-in", "model.engine=numpy", *mlp)
    assert train(world, tmp_path / "own", "model.engine=numpy", factory("like_built_in")) == built_in


@pytest.mark.parametrize(
    "mesh",
    [
        "comm.algorithm=ring parallel.gradient_sync=replicated",
        "training.accumulate=3",
        "parallel.shard=optimizer",
        "parallel.shard=gradients comm.bucket_bytes=64",
        "parallel.shard=parameters comm.bucket_bytes=64",
        "parallel.strategy=central",
        "training.reproducible=true",
        "run.forecast=true",
    ],
)
def test_replicas(world, tmp_path, mesh):
    check(world, tmp_path, ["model.options={tied=true}"], mesh)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "interleaved_1f1b", "zero_bubble", "zb_v"])
def test_stages(world, tmp_path, schedule):
    size = world.group.size
    meshes = [f"parallel.pipeline={size}", *["parallel.pipeline=2 parallel.shard=gradients"] * (size == 4)]
    job = [f"model.options={{tied={str(schedule in ('1f1b', 'zb_v')).lower()}}}"]
    check(world, tmp_path, job, *(f"{mesh} parallel.schedule={schedule}" for mesh in meshes))


@pytest.mark.mpi(min_size=2)
def test_placed_layers_and_drawn_weights(world, tmp_path):
    size = world.group.size
    meshes = [f"parallel.tensor={size} run.forecast=true", *["parallel.tensor=2 parallel.pipeline=2"] * (size == 4)]
    check(world, tmp_path / "placed", [factory("placed")], *meshes)
    check(world, tmp_path / "drawn", [factory("drawn")], "")


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("parallel.tensor={}", r'there is none for the layer "4" \(Gain\) and the layer "7" \(Gated\)'),
        ("parallel.domain={}", r'only built-in models have, and not the layer "4" \(Gain\)'),
        (f"parallel.tensor={{}} {factory('placed')} model.options={{{{gain_inside=true}}}}", '"2": Gain'),
        (f"parallel.pipeline={{}} {factory('one_block')}", "the model is a Residual with passes of its own"),
        (factory("fixed_dtype"), 'the weights "1.weight" are float32, but training.dtype is "float64"'),
        (factory("no_module"), "returned a list, but with model.engine=numpy it must return an hpctrain.nn.Module"),
        (f"{factory('drawn')} model.engine=torch model.options={{{{dtype='float64'}}}}", "set model.engine=numpy"),
    ],
)
def test_refusals(world, tmp_path, settings, message):
    with pytest.raises(ModelError, match=message):
        train(world, tmp_path, *OWN, *settings.format(world.group.size).split())


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        (factory("too_few_outputs"), r"returns an array of shape \(13, 3\), but .* scores of 10 classes"),
        ("model.options={middle='Wider'}", r'the layer "4" \(Wider\): _backward_input returns an array of shape'),
    ],
)
def test_mistakes_in_the_first_step(world, tmp_path, setting, message):
    with pytest.raises(ModelError, match=message):
        train(replace(world, group=world.group.alone()), tmp_path / str(world.group.rank), *OWN, setting)
