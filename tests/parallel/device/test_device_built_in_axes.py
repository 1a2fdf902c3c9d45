"""Built-in models of torch and CuPy on each axis: the results of one process, without activations on the host."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import cupy
import numpy as np
import pytest
from support.short_run import train

from hpctrain import Group
from hpctrain.assembly.step import StepPasses
from hpctrain.collectives.device.collectives import DeviceCollectives
from hpctrain.errors import ModelError
from hpctrain.launch.world import World
from hpctrain.nn.embedding import Embedding

TEXT = "model.kind=transformer data.source=text data.context=12 model.layers=6 model.width=24 model.heads=12"
IMAGES = "model.kind=cnn model.channels=[4] model.hidden=[8] model.norm=image"
COMMON = "training.clip_norm=0.1 optimizer.name=momentum optimizer.lr=0.1 model.dropout=0.1 data.test_fraction=0.1"
COMMON += " training.dropout_masks=by_sample"  # those of CPUs
ONE_AXIS = [
    (f"{TEXT} model.tied=true", "pipeline=ALL schedule=zb_v"),
    (f"{TEXT} model.layers=1 model.kv_heads=1", "tensor=ALL"),
    (f"{TEXT} model.layers=1", "tensor=ALL sequence_parallel=true"),
    (f"{TEXT} model.layers=1", "domain=ALL"),
    (f"{TEXT} model.layers=2 model.experts=5", "experts=ALL"),
    (IMAGES, "domain=ALL"),
]
TWO_AXES = [
    (f"{TEXT} model.layers=2 model.tied=true", "pipeline=2 tensor=2"),
    (f"{TEXT} model.layers=2 model.experts=5", "experts=2"),
    (IMAGES, "domain=2 tensor=2"),
]


@pytest.mark.many_cases
@pytest.mark.parametrize("engine", [pytest.param("torch", marks=pytest.mark.emulated), "cupy"])
@pytest.mark.parametrize(
    ("model", "mesh"),
    [
        *(pytest.param(*case, marks=pytest.mark.mpi(min_size=2), id=case[1]) for case in ONE_AXIS),
        *(pytest.param(*case, marks=[pytest.mark.mpi(min_size=4), pytest.mark.slow], id=case[1]) for case in TWO_AXES),
    ],
)
def test_passes_never_wait_and_equal_one_process(
    world: World, text: Path, folder: Path, monkeypatch: pytest.MonkeyPatch, engine: str, model: str, mesh: str
) -> None:
    job = f"{model} {COMMON}".split() + [f"data.path={text}"] * model.startswith(TEXT)
    on_host = "model.engine=numpy" if engine == "cupy" else "run.device=cpu"
    expected = train(replace(world, group=world.group.alone()), text.parent / "alone", *job, on_host)
    compute, compare, waits, compared = StepPasses.compute_gradients, DeviceCollectives._agreed, [], []

    def counted(*arguments: object) -> None:
        calls = []

        def noted(collectives: DeviceCollectives, name: str, array: object, *numbers: int) -> object:
            calls.extend([name] * (not isinstance(array, np.ndarray)))
            return compare(collectives, name, array, *numbers)

        counters = cupy.cuda if engine == "cupy" else sys.modules["cuda_emulator"]
        with monkeypatch.context() as patch, counters.counted() as counts:
            patch.setattr(DeviceCollectives, "_agreed", noted)
            compute(*arguments)
        waits.append(counts["waited"] + counts["to host"] if engine == "cupy" else counts.waits or counts.bytes_to_host)
        compared.append(calls)

    monkeypatch.setattr(StepPasses, "compute_gradients", counted)
    settings = [f"parallel.{setting}" for setting in mesh.replace("ALL", str(world.group.size)).split()]
    group = Group(world.comm.split(0, world.group.rank), device_path="nccl")
    with cupy.cuda.Device(world.group.rank):
        found = train(replace(world, group=group), folder, *job, f"model.engine={engine}", *settings)
    group.close()
    assert found == pytest.approx(expected, rel=1e-9)
    assert waits[2] == 0
    assert compared[2] == ["all_to_all"] * 2 * ("experts" in mesh)  # each layer of experts exchanges its lengths


def test_an_unknown_token_on_a_gpu_is_nan_in_later_training_passes() -> None:
    layer, known, unknown = Embedding(cupy, 3, 2), cupy.asarray([[0, 2]]), cupy.asarray([[0, 3]])
    with pytest.raises(ModelError, match="0 to 2 got 3"):
        layer.forward_pass(unknown)
    layer.forward_pass(known)
    assert np.isnan(cupy.asnumpy(layer.forward_pass(unknown)[0])).tolist() == [[[False] * 2, [True] * 2]]
    layer.training = False
    with pytest.raises(ModelError, match="0 to 2 got 3"):
        layer.forward_pass(unknown)
