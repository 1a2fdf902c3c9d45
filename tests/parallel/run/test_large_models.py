"""With shard="parameters" no rank ever has the whole model, and the results are those of a whole one."""

from __future__ import annotations

import gc
import weakref
from math import prod

import pytest
import torch
from safetensors.torch import save_file
from support.saved_state import SavedState
from support.wide_models import POINTS, Wide, wide
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

import hpctrain
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.run.start.load import load_continued
from hpctrain.sharding.torch_bucket_gather import BucketGather
from hpctrain.sharding.torch_sharded_tensor import ShardedTensor
from hpctrain.torch_support.tracing import torch_init_recorder
from hpctrain.torch_support.tracing.torch_pytree import tensors_in
from hpctrain.train.run import run_job, run_of

pytestmark = pytest.mark.mpi(min_size=2)

WIDTH, DEPTH = 257, 30
LAYER = 4 * WIDTH**2  # bytes
SHARDED = "parallel.shard=parameters"
OPTIONS = f"width={WIDTH},depth={DEPTH}"
DIGITS = "data.test_fraction=0.004"  # 7 samples, like the task: in the last batch only one rank has some
TASK = "task.factory=support.wide_models:Wide"
# Settings, and the arrays that ranks have for each weight.
JOBS = {
    "built-in": (["model.kind=mlp", f"model.hidden={[WIDTH] * (DEPTH + 1)}", DIGITS], 2),
    "factory": (["model.factory=support.wide_models:wide", f"model.options={{{OPTIONS},frozen=true}}", DIGITS], 1),
    "task": ([TASK, f"task.options={{{OPTIONS}}}", "optimizer.name=adagrad", "optimizer.eps=0.1"], 3),
    "frozen task": ([TASK, f"task.options={{{OPTIONS},frozen=true}}", "training.ema=0.5"], 1),
}


class LiveBytes(TorchDispatchMode):
    """The peak of the memory of large tensors that are created in this context."""

    def __init__(self):
        super().__init__()
        self.peak, self._storages = 0, {}

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if any(issubclass(kind, ShardedTensor) for kind in types):
            return NotImplemented  # to see what sharded tensors do
        result = function(*args, **kwargs or {})
        for storage in (tensor.untyped_storage() for tensor in tensors_in(result) if not tensor.is_meta):
            if storage.nbytes() > LAYER / 8 and storage._cdata not in self._storages:
                self._storages = {key: weak for key, weak in self._storages.items() if not weak.expired()}
                self._storages[storage._cdata] = StorageWeakRef(storage)
                alive = map(torch.UntypedStorage._new_with_weak_ptr, self._storages)
                self.peak = max(self.peak, sum(memory.nbytes() for memory in alive if memory is not None))
        return result


def train(world, folder, *settings):
    common = ["run.curves=false", "run.progress=none", "run.resume=auto", f"run.dir={folder}", "training.batch_size=6"]
    common += [
        "optimizer.name=sgd",
        "optimizer.lr=0.001",
        "schedule.name=constant",
        f"comm.bucket_bytes={LAYER + 9999}",
    ]
    loaded = world.ranks.collect(lambda: load_continued(None, [*common, *settings], world.group.size))[0]
    return run_job(run_of(loaded.job, world), loaded)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * (name != "frozen task")) for name in JOBS]
)
def test_a_rank_has_its_share_and_a_few_buckets(world, folder, monkeypatch, name):
    settings, num_arrays = JOBS[name]
    monkeypatch.setattr("hpctrain.sharding.build.left_by_ulimit", lambda: 0)
    monkeypatch.setattr(torch_init_recorder, "_RECENT_BYTES", LAYER)
    for steps in (1, 2):
        with LiveBytes() as live:
            sharded = train(world, folder / "run", *settings, SHARDED, f"training.max_steps={steps}")
        assert 0 < live.peak / LAYER - num_arrays * DEPTH / world.group.size < 12
    whole = train(world, folder / "whole", *settings, "training.max_steps=2")
    assert sharded.final == pytest.approx(whole.final, rel=1e-5)
    found, wanted = (SavedState.of(world.group, trainer.synchronizer).values for trainer in (sharded, whole))
    torch.testing.assert_close(found, wanted)
    loaded = train(world, folder / "run", *settings, "parallel.shard=none", "training.max_steps=2")
    assert loaded.weights_sha256 == sharded.weights_sha256 != ""


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
def test_each_shard_group_evaluates_the_whole_moving_average(world, folder):
    settings = TASK, f"task.options={{width={WIDTH},depth=2,frozen=true}}", "training.ema=0.5", "training.max_steps=2"
    sharded = train(world, folder / "run", *settings, SHARDED, f"parallel.shard_group={2 - world.group.size % 2}")
    assert sharded.final == pytest.approx(train(world, folder / "whole", *settings).final, rel=1e-5)


def made(group, *, frozen=True, **settings):
    torch.manual_seed(0)
    model = hpctrain.deferred_init(wide, WIDTH, 4, frozen) if group else wide(WIDTH, 4, frozen)
    optimizer = torch.optim.Adagrad(model.parameters(), initial_accumulator_value=0.3)
    return hpctrain.distribute(model, optimizer, group=group, **settings) if group else (model, optimizer)


def step(model, optimizer, group=None):
    optimizer.zero_grad()
    model(POINTS[group.rank : 12 : group.size] if group else POINTS[:12]).square().mean().backward()
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    return norm


@pytest.mark.parametrize("shard", ["none", "parameters"])
def test_frozen_weights_are_changed_and_unfrozen_as_in_one_process(group, shard):
    results = []
    for ranks in (None, group):
        model, optimizer = made(ranks, shard=shard)
        norms = [step(model, optimizer, ranks)]
        model[2].base.weight.mul_(2)
        norms.append(step(model, optimizer, ranks))
        model[3].requires_grad_()
        norms.append(step(model, optimizer, ranks))
        results.append((norms, hpctrain.state_dict(model, optimizer)["model"]))
    torch.testing.assert_close(*results)


def test_adapters_are_gathered_once_for_all_frozen_layers(group, monkeypatch):
    model, _ = made(group, shard="parameters", bucket_bytes=LAYER)
    gathers, start = [], BucketGather.start
    monkeypatch.setattr(BucketGather, "start", lambda *args: gathers.append(1) or start(*args))
    model(POINTS)
    assert len(gathers) == 4 + 1


@pytest.mark.parametrize("precision", ["full", "bf16_mixed"])
def test_a_loop_starts_from_the_bits_of_one_process_or_of_a_file(group, folder, precision):
    model, optimizer = made(group, shard="parameters", precision=precision)
    initial, other = made(None)[0].state_dict(), wide(WIDTH, 4, num_outputs=3).state_dict()
    torch.testing.assert_close(hpctrain.state_dict(model, optimizer)["model"], initial, rtol=0, atol=0)
    whole, _ = made(group, precision=precision)
    hashes = [synchronizer_of(one, "the test").state.weights_sha256() for one in (model, whole)]
    assert hashes[0] == hashes[1]
    save_file(other, path := folder / f"{group.rank}.safetensors")
    with pytest.raises(hpctrain.SettingsError, match=r'load_weights.*other shapes.*set new_weights = \["6\.\*"\]'):
        hpctrain.load_weights(model, path)
    hpctrain.load_weights(model, path, new_weights=["6.*"])
    hpctrain.close(model)
    expected = other | {name: initial[name] for name in ("6.weight", "6.bias")}
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("setting", ["model.engine=numpy", "model.engine=torch", "training.precision=bf16_mixed"])
def test_ranks_that_share_weights_read_each_one_once(world, folder, monkeypatch, setting):
    settings = "model.kind=mlp", f"model.hidden=[{WIDTH},{WIDTH}]", DIGITS, "training.max_steps=1", setting
    first, sizes, read = train(world, folder, *settings), [], Checkpoint.read

    def counting(self, name, slices=None, out=None):
        values = read(self, name, slices, out)
        sizes.append(prod(values.shape) * name.startswith("model/"))
        return values

    monkeypatch.setattr(Checkpoint, "read", counting)
    assert train(world, folder, *settings).weights_sha256 == first.weights_sha256
    assert sum(world.comm.gather_objects(sum(sizes))) == first.synchronizer.state.num_weights()


def test_the_model_of_a_fit_is_freed_in_a_process_with_frozen_objects(world, folder, freezing_ignored):
    freezing_ignored.undo()
    gc.freeze()  # as in the ranks of hpctrain.local
    settings = f"run.dir={folder}", "run.curves=false", "training.max_steps=1", SHARDED
    model = weakref.ref(hpctrain.fit(Wide(width=8, depth=2), *settings).model)
    gc.collect()
    assert model() is None
