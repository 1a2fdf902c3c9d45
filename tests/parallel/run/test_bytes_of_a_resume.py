"""The ranks of a node together copy and sum its shared memory a fixed number of times, however many they are."""

from contextlib import contextmanager

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch.overrides import TorchFunctionMode

import hpctrain
from hpctrain.nn.linear import Linear
from hpctrain.nn_adapter import nn_trainable
from hpctrain.optim.sgd import Sgd
from hpctrain.run.saving import model_state
from hpctrain.run.saving.tracked_format import num_bytes

pytestmark = pytest.mark.mpi(min_size=2)
WIDTH = 512
WEIGHT_BYTES = 4 * WIDTH**2


class CountedCopies(TorchFunctionMode):
    num_bytes = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.copy_ and args[0].data_ptr() != args[1].data_ptr():  # else it does nothing
            self.num_bytes += args[0].nbytes
        elif function is torch.Tensor.__setitem__:
            self.num_bytes += args[0][args[1]].nbytes
        return function(*args, **(kwargs or {}))


@contextmanager
def started(folder):
    model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = torch.optim.Adam(model.parameters())
    with hpctrain.Run("bytes", "run.curves=false", "run.progress=none", dir=folder) as run:
        with CountedCopies() as copies:
            hpctrain.distribute(model, optimizer, group=run.world, gradient_sync="node_shared")
            run.track(model=model, optimizer=optimizer)
        yield run, model, optimizer, copies.num_bytes
    hpctrain.close(model)


def train(run, model, optimizer, num_steps):
    for _ in run.steps(num_steps):
        optimizer.zero_grad()
        model(torch.ones(WIDTH)).square().mean().backward()
        optimizer.step()
        run.step()


@pytest.mark.whole_launch
def test_on_two_ranks_and_on_all(group, folder, on_ranks, monkeypatch):
    summed, digest_of = [], model_state.digest_of
    monkeypatch.setattr(model_state, "digest_of", lambda arrays: summed.extend(arrays.values()) or digest_of(arrays))
    for size in sorted({2, group.size}):
        for world in on_ranks(size):
            with started(folder / str(size)) as (run, model, optimizer, _):
                train(run, model, optimizer, 1)
            summed.clear()
            with started(folder / str(size)) as (run, model, optimizer, copied_bytes):
                train(run, model, optimizer, 2)

            counts = world.group.all_reduce(np.array([copied_bytes, sum(map(num_bytes, summed))]))
            # The initial weights are copied once. The weights and Adam's two arrays are read into their place, and
            # are summed after that and again where the loop begins.
            assert (counts // WEIGHT_BYTES).tolist() == [1, 2 * 3]


def test_one_rank_writes_the_shared_weights_of_a_numpy_model(nodes, monkeypatch):
    model = Linear(np, WIDTH, WIDTH)
    weight = model.weight
    weight.value[...] = np.random.default_rng(nodes.rank).random((WIDTH, WIDTH))
    own, moved, move = weight.value, [], nn_trainable._moved
    of_first = nodes.comm.gather_objects(own)[0]
    monkeypatch.setattr(
        nn_trainable, "_moved", lambda array, *to, **part: moved.append(array) or move(array, *to, **part)
    )
    hpctrain.distribute(model, Sgd(model.named_parameters(), 0.1), group=nodes, gradient_sync="node_shared")
    assert any(array is own for array in moved) == (nodes.rank == 0)
    np.testing.assert_array_equal(weight.value, of_first)
    hpctrain.close(model)


def test_a_change_of_one_element_is_still_noticed(group, folder):
    with started(folder) as (run, model, optimizer, _):
        train(run, model, optimizer, 1)
    saved = model.weight[-1, -1].item()
    with started(folder) as (run, model, optimizer, _):
        model.weight.data[-1, -1] += 1
        for _ in run.steps(2):
            assert model.weight[-1, -1].item() == saved
            run.step()
    assert group.rank or any("is loaded again" in note["text"] for note in run.summary["notes"])


def test_so_is_a_state_that_one_rank_has_replaced(group, folder):
    with started(folder) as (run, model, optimizer, _):
        train(run, model, optimizer, 1)
    with started(folder) as (run, model, optimizer, _):
        saved = optimizer.state[model.weight]["exp_avg"].clone()
        if group.rank == 0:
            optimizer.state[model.weight]["exp_avg"] = torch.cat([saved[:-1], saved[-1:] + 1])
        for _ in run.steps(2):
            assert torch.equal(optimizer.state[model.weight]["exp_avg"], saved)
            run.step()


def test_one_of_several_files_of_weights_names_their_folder(group, folder):
    with started(folder / "run") as (run, model, optimizer, _):
        train(run, model, optimizer, 1)
    shard = folder / "model-00001-of-00002.safetensors"
    group.rank_group.once(lambda: save_file({"bias": torch.zeros(WIDTH)}, shard))
    model = torch.nn.Linear(WIDTH, WIDTH)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group)
    for file in (shard, min(folder.glob("run/checkpoints/step-*/model*.safetensors"))):
        with pytest.raises(hpctrain.SettingsError, match=f"folder, {file.parent}"):
            hpctrain.load_weights(model, file)
    hpctrain.close(model)
