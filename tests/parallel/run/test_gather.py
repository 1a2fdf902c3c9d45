"""Values that cross ranks: `run.gather`, and the comparisons of logged values and of batches."""

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import hpctrain
from hpctrain.errors import ModelError
from hpctrain.run.loading.batch_source import LoadedBatch
from hpctrain.run.replica_place import ReplicaPlace
from hpctrain.run.torch_gather import global_values

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(4)]
slow = pytest.mark.slow
QUIET = "run.curves=false", "run.count_flops=false", "run.progress=none"
PAIRS = torch.randn(13, 2, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
        self.temperature = nn.Parameter(torch.tensor(0.7))

    def forward(self, pairs):
        return self.layers(pairs), self.temperature.exp()


def three_stages():
    return nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Tanh()) for _ in range(3))).double()


def distributed(group, model, example, **mesh):
    if group.size % 2:  # an axis of 2 does not divide such a world
        mesh = {name: group.size if value == 2 else value for name, value in mesh.items()}
    if "tensor" in mesh:
        first, last = (name for name, layer in model.named_modules() if isinstance(layer, nn.Linear))
        mesh["placements"] = {first: hpctrain.column(), last: hpctrain.row()}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return hpctrain.distribute(model, optimizer, group=group, example_inputs=(example,), **mesh)


def contrastive(model, pairs, gather, mean):
    local, scale = model(pairs)
    whole = gather(local)
    of_whole = cross_entropy(scale * whole[:, 0] @ whole[:, 1].T, torch.arange(len(whole)))
    of_local_rows = mean((scale * local[:, 0] @ whole[:, 1].T).logsumexp(1))
    return of_whole + of_local_rows + mean(local.square()) + whole[-1].sum()


@pytest.mark.parametrize("mesh", [{}, *(pytest.param(x, marks=slow) for x in ({"tensor": 2}, {"shard": "parameters"}))])
def test_losses_of_the_global_batch_have_the_gradient_of_one_process(group, folder, mesh):
    torch.manual_seed(0)
    plain = Encoder().double()
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        model, optimizer = distributed(group, deepcopy(plain), PAIRS[:2], **mesh)
        for pairs in run.loader(PAIRS, 3, False):
            optimizer.zero_grad()
            contrastive(model, pairs, run.gather, run.mean).backward()
            optimizer.step()
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for pairs in PAIRS.split(3):
        optimizer.zero_grad()
        contrastive(plain, pairs, torch.clone, torch.mean).backward()
        optimizer.step()
    with torch.no_grad():
        torch.testing.assert_close(model(PAIRS), plain(PAIRS), rtol=1e-10, atol=1e-12)


def test_dtypes_orders_and_mistakes(group, folder):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        for dtype in torch.bool, torch.uint8, torch.int64, torch.bfloat16, torch.float16, torch.complex64:
            whole = torch.arange(10).view(5, 2).to(dtype)
            torch.testing.assert_close(run.gather(whole[group.rank :: group.size]), whole, rtol=0, atol=0)
        with pytest.raises(ModelError, match=r"\(samples, 3\) on rank 0, and .*\(samples, 4\) on rank 1"):
            run.gather(torch.zeros(2, 3 + group.rank))
        with pytest.raises(ModelError, match="with a gradient on rank 0"):
            run.gather(torch.zeros(2, requires_grad=group.rank == 0))
        with pytest.raises(ModelError, match="single number"):
            run.gather(1.0)
    places = {0: [3], 1: [2, 0, 1]}.get(group.rank, [])
    batch = LoadedBatch(None, len(places), 4, True, places=places)
    assert global_values(group, places or [9], batch, ReplicaPlace(group, list), print).tolist() == [0, 1, 2, 3]


@slow
def test_privacy_refuses_it(folder):
    with (
        hpctrain.Run("test", *QUIET, "privacy.noise=1.0", dir=folder) as run,
        pytest.raises(ModelError, match="with privacy"),
    ):
        run.gather(torch.zeros(2))


@slow
def test_stages_gather_predictions_but_not_in_their_loss(group, folder):
    torch.manual_seed(0)
    plain = three_stages()
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        model, _ = distributed(group, deepcopy(plain), PAIRS[:2], pipeline=2)
        outputs = [run.gather(hpctrain.predict(model, pairs)) for pairs in run.loader(PAIRS, 3, False)]
        torch.testing.assert_close(torch.cat(outputs), plain(PAIRS))
        with pytest.raises(hpctrain.errors.HpctrainError, match="needs the whole batch"):
            hpctrain.forward_backward(model, lambda outputs, _: run.gather(outputs).sum(), PAIRS, PAIRS)


def test_different_logged_values_give_one_warning(group, folder, capsys):
    with hpctrain.Run("test", *QUIET, "checkpoint.every_steps=1", dir=folder) as run:
        for _ in run.steps(2):
            run.log(local=group.rank, same=1.0, unknown=float("nan"))
            if group.rank == 0:
                run.log(alone=3.0)
            run.step()
    printed = capsys.readouterr().err
    assert printed.count("run.log() got") == printed.count("local at step 0, 0 on rank 0 and 1") == (group.rank == 0)


def squares(outputs, targets):
    return (outputs - targets).square().flatten(1).sum(1)


@slow
@pytest.mark.parametrize("axis", ["tensor", "domain"])
def test_different_targets_in_a_replica_are_refused(group, folder, axis):
    torch.manual_seed(0)
    images = torch.randn(4, 2, 8, 4)
    targets = images.roll(int(group.rank == 1), 0)
    layers = Encoder().layers if axis == "tensor" else nn.Sequential(nn.Conv2d(2, 2, 3, padding=1))
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        model, _ = distributed(group, layers, images, **{axis: 2})
        with pytest.raises(ModelError, match="different targets"):
            hpctrain.forward_backward(model, squares, images, targets)
        if axis == "tensor":
            with pytest.raises(ModelError, match="different losses"):
                run.mean(squares(model(images), targets))


@slow
def test_stages_whose_batches_begin_to_differ_are_refused(group):
    torch.manual_seed(0)
    model, _ = distributed(group, three_stages(), PAIRS[:2], pipeline=2)
    with torch.no_grad():
        for _ in range(99):
            hpctrain.forward_backward(model, squares, PAIRS, PAIRS)
        with pytest.raises(ModelError, match="different inputs and different targets"):
            hpctrain.forward_backward(model, squares, PAIRS + group.rank, PAIRS + group.rank)
