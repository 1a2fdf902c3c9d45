"""What cannot fit into memory is refused before it is allocated, and nothing that could fit."""

from __future__ import annotations

import errno
import re
from math import inf
from typing import Any

import h5py
import numpy as np
import pytest
import torch

from hpctrain.data.open import open_data
from hpctrain.errors import DataError, MemoryShortage
from hpctrain.job.load import load_job
from hpctrain.models.build import built_in_size
from hpctrain.models.factory import call_factory
from hpctrain.models.model_size import BlockSize, ModelSize, SizeCheck
from hpctrain.parallel.plan import Plan
from hpctrain.train.build_trainer import workload_alone
from hpctrain.train.forecast.memory_check import explained, size_check, why_too_large
from hpctrain.train.forecast.size_forecast import least_memory
from hpctrain.train.free_memory import Room
from hpctrain.train.task import Task
from hpctrain.train.tasks.torch_task_model import create_module

TEXT = "data.source=text data.context=8 model.width=8 data.path=" + __file__
KINDS = [
    "model.kind=mlp",
    "model.kind=cnn model.norm=image",
    "model.kind=autoencoder",
    "model.kind=gan",
    "model.kind=lstm",
    "model.kind=unet training.loss=reconstruction",
    f"model.kind=rnn {TEXT}",
    f"model.kind=transformer model.layers=2 model.kv_heads=2 model.tied=true {TEXT}",
    f"model.kind=transformer model.layers=1 model.experts=3 {TEXT}",
]
MLP = ["model.kind=mlp", "model.engine=numpy", "optimizer.name=adam"]
BILLION = ModelSize([BlockSize(10**9)])


@pytest.fixture(scope="module")
def train() -> Any:
    with workload_alone(load_job(None, MLP)) as workload:
        return workload.train


@pytest.mark.parametrize("engine", ["numpy", "torch"])
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind[11:40])
def test_sizes_from_shapes_are_those_of_the_real_model(kind: str, engine: str, tmp_path: Any) -> None:
    (tmp_path / "job.toml").touch()
    job = load_job(tmp_path / "job.toml", [*kind.split(), f"model.engine={engine}", "run.device=cpu"])
    with workload_alone(job) as workload:
        size = built_in_size(job.model, workload.train.sample_shape, workload.train.num_outputs)
        blocks = workload.open_blocks(job)
        real, batch = workload.engine_alone(blocks.build), workload.first_samples(4, blocks)
    assert size.trained == real.num_weights
    assert 4 * 4 * size.blocks[-1].outputs == real.forward(batch).outputs.nbytes
    saved = real.saved_bytes(lambda: real.forward(batch))
    assert saved / 8 <= 4 * 4 * sum(block.saved for block in size.blocks) <= saved


@pytest.mark.parametrize(
    ("settings", "ranks", "ranks_per_node", "gigabytes"),
    [
        ("", 1, 1, (4, 4, 8)),
        ("", 64, 4, (1, 4, 2)),
        ("parallel.gradient_sync=replicated", 64, 4, (4, 4, 8)),
        ("parallel.shard=optimizer", 8, 4, (1, 4, 1)),
        ("parallel.shard=gradients", 8, 4, (1, 0.5, 1)),
        ("parallel.shard=parameters", 8, 1, (0.5, 0.5, 1)),
        ("parallel.pipeline=4 parallel.tensor=2", 8, 4, (0.5, 0.5, 1)),
        ("parallel.strategy=parameter_server parallel.num_servers=8", 8, 4, (4, 4, 1)),
        ("parallel.strategy=auto", 8, 4, (0.5, 0.5, 1)),
        ("optimizer.name=sgd", 1, 1, (4, 4, 0)),
        ("model.engine=torch training.precision=bf16_mixed", 1, 1, (2, 2, 8)),
    ],
)
def test_what_ranks_divide_or_share_counts_once(
    train: Any, settings: str, ranks: int, ranks_per_node: int, gigabytes: tuple[float, ...]
) -> None:
    job = load_job(None, [*MLP, *settings.split()])
    need = least_memory(
        job.training, job.parallel, job.optimizer, train, Plan.fit(job.parallel, ranks), ranks_per_node, BILLION
    )
    assert (need.weights / 1e9, need.gradients / 1e9, need.optimizer / 1e9) == gigabytes


def test_ranks_of_a_node_share_its_memory_but_not_their_ulimit(train: Any) -> None:
    job = load_job(None, [*MLP, "parallel.gradient_sync=replicated", "model.hidden=[7]"])

    def why(room: Room) -> str:
        return why_too_large(job, train, Plan.fit(job.parallel, 4), room, BILLION)

    assert why(Room(40e9, 2, 17e9)) == ""
    assert "model.hidden=[7] has 1,000,000,000 weights" in why(Room(40e9, 4, inf))
    assert "at least 16 GB (weights 4 GB, gradients 4 GB, optimizer 8 GB" in why(Room(40e9, 4, inf))
    assert "40 GB are free for 4 ranks on the node" in why(Room(40e9, 4, inf))
    assert "ulimit -v leaves it 15 GB" in why(Room(40e9, 2, 15e9))


def test_activations_are_those_of_a_micro_batch_of_the_samples_that_exist(train: Any) -> None:
    def why(*settings: str) -> str:
        job = load_job(None, [*MLP, *settings])
        return why_too_large(job, train, Plan.fit(job.parallel, 1), Room(1e9, 1, inf), ModelSize([BlockSize(1, 10**6)]))

    assert re.match("the activations do not fit .* with training.batch_size=1000 ", why("training.batch_size=1000"))
    assert why("training.batch_size=1000", "training.accumulate=5") == ""
    assert why(f"training.batch_size={10**12}", "training.accumulate=6") == ""


def test_the_buffer_of_chunks_counts_beside_the_model(tmp_path: Any) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"], file["label"] = np.zeros((1000, 99), np.float32), np.arange(1000) % 2
    data = ["data.source=hdf5", f"data.path={tmp_path}/a.h5", "data.test_fraction=0", "data.order=chunks"]

    def check(*settings: str, ranks: int = 1, weights: int = 1) -> None:
        job = load_job(None, [*MLP, *data, *settings])
        with workload_alone(job) as workload:
            fits = size_check(job, workload.train, Plan.fit(job.parallel, ranks), Room(500_000, 1, inf))
        fits.check(ModelSize([BlockSize(weights)]))

    check()
    with pytest.raises(MemoryShortage, match=r"data\.shuffle_bytes=1073741824 .* 400 kB for it, and 185 kB for"):
        check(weights=10_000)
    with pytest.raises(MemoryShortage, match="800 kB for it"):
        check("training.dtype=float64")
    check("data.shuffle_bytes=200000", weights=10_000)
    check(ranks=2, weights=10_000)


def test_kept_validation_samples_and_unused_addresses_count_with_the_buffer(tmp_path: Any) -> None:
    """A sample takes 400 bytes. Of 1,000, the split leaves 800 in chunks of up to 10."""
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=np.zeros((1000, 99), np.float32), chunks=(10, 99))
        file["label"] = np.arange(1000) % 2

    def check(room: Room, *settings: str) -> None:
        job = load_job(None, [*MLP, "data.source=hdf5", f"data.path={tmp_path}/a.h5", "data.order=chunks", *settings])
        data = open_data(job.data, dtype="float32", rank=0, size=1, gather=lambda value: [value])
        size_check(job, data.train, Plan.fit(job.parallel, 1), room, test=data.test).check(ModelSize([BlockSize(1)]))

    with pytest.raises(MemoryShortage, match=r"data\.shuffle_bytes.* 400 kB for it"):
        check(Room(390_000, 1, inf))
    check(Room(390_000, 1, inf), "training.epochs=1")  # the buffer is freed before the only evaluation
    with pytest.raises(MemoryShortage, match="480 kB for it"):
        check(Room(inf, 1, 390_000))


def test_a_failed_allocation_names_the_buffer_of_chunks() -> None:
    job = load_job(None, MLP)
    assert "shuffle_bytes" not in str(explained(MemoryError(), job))
    job = job.model_copy(update={"data": job.data.model_copy(update={"order": "chunks"})})
    assert "Lower data.shuffle_bytes=1073741824" in str(explained(MemoryError(), job))


def test_only_a_failed_allocation_is_explained() -> None:
    job = load_job(None, MLP)
    failed = MemoryError(), OSError(errno.ENOMEM, "no"), RuntimeError("DefaultCPUAllocator: can't allocate memory")
    for error in failed:
        shortage = explained(error, job, 3)
        assert isinstance(shortage, MemoryShortage)
        assert shortage.__cause__ is error
        assert all(name in str(shortage) for name in ("rank 3", "model.hidden=", "training.batch_size="))
    for other in (RuntimeError("shapes differ"), OSError(errno.ENOSPC, "full"), DataError("can't allocate memory")):
        assert explained(other, job) is other


def test_the_advice_for_a_gpu_names_what_the_job_does_not_use_yet() -> None:
    import torch

    job = load_job(None, ["training.checkpoint_activations=true"])
    message = str(explained(torch.cuda.OutOfMemoryError("CUDA out of memory"), job, 3))
    assert message.startswith("the GPU of rank 3 on ")
    assert message.endswith(
        "Activations need less with training.precision=bf16_mixed. Start only one rank for each GPU"
    )


CALLS: list[str] = []


def layers(width: int, depth: int, needs_values: bool = False) -> Any:
    import torch

    CALLS.append(torch.empty(0).device.type)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, bias=False) for _ in range(depth)))
    model[0].requires_grad_(False)
    if needs_values:
        model[0].weight.sum().item()
    return model


def created(options: str, size_check: SizeCheck | None, deferred: bool = False) -> Any:
    CALLS.clear()
    job = load_job(None, [f"model.factory={__name__}:layers", f"model.options={{{options}}}"])
    task = Task()
    task.model = lambda: call_factory(job.model, input_shape=(1,), num_outputs=1)
    return create_module(task, 1, "float32", torch.device("cpu"), deferred=deferred, size_check=size_check)


@pytest.mark.parametrize(
    ("small_bytes", "more", "calls"),
    [(1e6, "", ["cpu"]), (500, "", ["cpu", "meta", "cpu"]), (500, ",needs_values=true", ["cpu", "meta", "cpu"])],
)
def test_a_factory_that_fits_gives_the_same_model(small_bytes: float, more: str, calls: list[str]) -> None:
    plain, sizes = created("width=10,depth=3", None), list[ModelSize]()
    model = created(f"width=10,depth=3{more}", SizeCheck(sizes.append, small_bytes))
    assert calls == CALLS
    assert {(size.trained, size.frozen) for size in sizes} == {(200, 100)}
    assert all(one.equal(other) for one, other in zip(plain.parameters(), model.parameters(), strict=True))


@pytest.mark.parametrize(
    ("options", "deferred", "counted"),
    [
        ("width=1000,depth=1000", False, 10**9),
        ("width=1000,depth=1000", True, 10**9),
        ("width=100000000,depth=2", False, 2 * 10**16),  # more than the address space: torch cannot allocate it
        pytest.param("width=1000,depth=1000000000", False, 10**10, marks=pytest.mark.slow),
    ],
)
def test_a_large_factory_is_counted_without_its_memory(options: str, deferred: bool, counted: int) -> None:
    def refuse(size: ModelSize) -> None:
        raise MemoryShortage(f"{size.trained + size.frozen}")

    with pytest.raises(MemoryShortage, match=f"^{counted}$"):
        created(options, SizeCheck(refuse, 1e6), deferred)
    assert CALLS[-1] == "meta"
