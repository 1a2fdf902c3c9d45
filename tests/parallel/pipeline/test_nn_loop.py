"""A user's model of `hpctrain.nn` in their own loop, with `forward_backward`: steps equal those of one process."""

from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
from support.own_layers import network

import hpctrain
from hpctrain import CommunicationError, ModelError, SettingsError, nn, optim

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(29, 5)), RANDOM.normal(size=(29, 3))
BATCHES = [slice(0, 13), slice(13, 14), slice(14, 29)]  # most replicas and micro-batches get nothing of the second


def squares(outputs, targets):
    return ((outputs - targets) ** 2).sum(1), 2 * (outputs - targets)


def make(kind=optim.Adam, **options):
    model = network(np, "float64", 0, (5,), 3, **options)
    matrices = {"matrices": ["1.weight", "11.weight"]} if kind is optim.Muon else {}
    return model, kind(model.named_parameters(), lr=0.01, **matrices)


def alone(model, optimizer, batches=BATCHES):
    losses = []
    for batch in batches:
        optimizer.zero_grad()
        nn.key_dropout(model, optimizer.num_steps, np.arange(len(X[batch])))
        own, gradient = squares(model.forward(X[batch]), Y[batch])
        model.backward(gradient / len(own))
        optimizer.step()
        losses.append(own.mean())
    return losses


def together(model, optimizer, batches=BATCHES, loss_fn=squares):
    number, count = hpctrain.replica(model)
    losses = []
    for batch in batches:
        optimizer.zero_grad()
        losses.append(hpctrain.forward_backward(model, loss_fn, X[batch][number::count], Y[batch][number::count]))
        optimizer.step()
    return losses


def assert_same(found, expected):
    for kind in ("model", "optimizer"):
        assert found[kind].keys() == expected[kind].keys()
        for name, array in expected[kind].items():
            np.testing.assert_allclose(found[kind][name], array, rtol=1e-8, atol=1e-11, err_msg=name)


def meshes(size):
    return [stages for stages in range(2, size + 1) if not size % stages]


def check(group, settings, kind=optim.Adam, **options):
    reference = make(kind, **options)
    expected = alone(*reference)
    model, optimizer = hpctrain.distribute(*make(kind, **options), group=group, **settings)
    assert together(model, optimizer) == pytest.approx(expected, rel=1e-9)
    assert_same(hpctrain.state_dict(model, optimizer), hpctrain.state_dict(*reference))
    return model, optimizer, reference


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"algorithm": "ring", "gradient_sync": "replicated"},
        {"accumulate_batches": 3},
        {"shard": "gradients", "read_gradients": False},
    ],
    ids=str,
)
def test_replicas(group, settings):
    model, _, _ = check(group, settings)
    assert model.needs_input_gradient
    assert all(layer.needs_input_gradient for layer in model.modules())
    hpctrain.close(model)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "interleaved_1f1b", "zero_bubble", "zb_v"])
@pytest.mark.parametrize("tied", [False, True])
def test_stages_with_every_schedule(group, schedule, tied):
    for stages in meshes(group.size):
        model, _, _ = check(group, {"pipeline": stages, "schedule": schedule, "micro_batches": 2 * stages}, tied=tied)
        hpctrain.close(model)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("settings", "kind"), [({"shard": "gradients", "read_gradients": False}, optim.Momentum), ({}, optim.Muon)], ids=str
)
def test_a_model_in_stages_is_whole_in_consensus_and_after_close(group, settings, kind):
    model, optimizer, (whole, of_whole) = check(group, {"pipeline": meshes(group.size)[0], **settings}, kind)
    model.eval(), whole.eval()
    with pytest.raises(ModelError, match="are on another stage of the pipeline"):
        model.forward(X)
    for rows in (X, X[:1], X[:0]):
        np.testing.assert_allclose(hpctrain.predict(model, rows), whole.forward(rows), rtol=1e-8)
    with hpctrain.consensus(model):
        with hpctrain.consensus(model):
            pass
        np.testing.assert_allclose(model.forward(X), whole.forward(X), rtol=1e-8)
    assert len(optimizer.parameters) < len(of_whole.parameters)
    model.train(), whole.train()
    assert together(model, optimizer) == pytest.approx(alone(whole, of_whole), rel=1e-8)
    hpctrain.close(model)
    assert alone(model, optimizer) == pytest.approx(alone(whole, of_whole), rel=1e-8)


@pytest.mark.mpi(min_size=2)
def test_a_state_goes_from_replicas_to_stages(group):
    first, of_first, reference = check(group, {})
    model, optimizer = hpctrain.distribute(*make(), group=group, pipeline=group.size)
    hpctrain.load_state_dict(model, optimizer, hpctrain.state_dict(first, of_first))
    assert together(model, optimizer) == pytest.approx(alone(*reference), rel=1e-8)
    hpctrain.close(model), hpctrain.close(first)


@pytest.mark.mpi(min_size=2)
def test_stages_refuse_a_second_batch_for_one_step(group):
    model, optimizer = hpctrain.distribute(*make(), group=group, pipeline=group.size)
    hpctrain.forward_backward(model, squares, X, Y)
    with pytest.raises(ModelError, match=r"called again before optimizer.step\(\)"):
        hpctrain.forward_backward(model, squares, X, Y)
    optimizer.step()
    hpctrain.close(model)


def test_weights_of_zero_get_a_warning(group):
    model = nn.Sequential([nn.Linear(np, 5, 4, "float64"), nn.Linear(np, 4, 3, "float64")])
    hpctrain.distribute(model, optimizer := optim.Sgd(model.named_parameters(), 0.1), group=group)
    with pytest.warns(UserWarning, match="nn.initialize") if not group.rank else nullcontext():
        together(model, optimizer)
    hpctrain.close(model)


def test_sums_our_losses_and_weights(group):
    number, count = group.rank, group.size
    model, optimizer = hpctrain.distribute(*make(dropout=0.0), group=group)
    expected = squares(make(dropout=0.0)[0].forward(X), Y)[0].sum()
    calls = []

    def summed(outputs, targets):
        calls.append(len(outputs))
        losses, gradient = squares(outputs, targets)
        return losses.sum(), gradient

    def loss_with(loss_fn, **options):
        optimizer.zero_grad()
        return hpctrain.forward_backward(model, loss_fn, X[number::count], Y[number::count], **options)

    own = len(X[number::count])
    assert [loss_with(summed), loss_with(summed)] == pytest.approx([expected / 29] * 2)
    assert calls == [own, 2 * own, own]
    assert loss_with(partial(nn.mean_squared_error, np)) == pytest.approx(expected / 29 / 3)
    assert loss_with(squares, weights=np.full(own, 2.0)) == pytest.approx(expected / 58)
    hpctrain.close(model)


@pytest.mark.parametrize(
    ("loss_fn", "message"),
    [
        (lambda o, t: (((o - t) ** 2).mean(), 2 * (o - t) / o.size), "divides its gradient by the number of samples"),
        (lambda o, t: (((o - t) ** 2).sum(1).mean(), 2 * (o - t)), "divides its loss by the number of samples"),
        (lambda o, t: (((o - t) ** 2).sum(1), 2 * (o - t) / len(t)), "divides its gradient by the number of samples"),
        (lambda o, t: ((o - t) ** 2).sum(1), "returns a ndarray, but it must return a pair"),
        (lambda o, t: squares(o, t)[::-1], r"returns the gradient of shape \(\d+,\)"),
    ],
)
def test_wrong_losses_are_refused_on_all_stages(group, loss_fn, message):
    model, optimizer = hpctrain.distribute(*make(), group=group, pipeline=group.size)
    with pytest.raises(ModelError if group.rank == group.size - 1 else CommunicationError, match=message):
        together(model, optimizer, loss_fn=loss_fn)
    hpctrain.close(model)


@pytest.mark.mpi(min_size=2)
def test_a_layer_that_keeps_its_input_is_refused_where_it_would_be_wrong(group):
    hpctrain.close(check(group, {"accumulate_batches": 2}, middle="KeepsInput")[0])
    model, optimizer = hpctrain.distribute(
        *make(middle="KeepsInput"), group=group, pipeline=group.size, schedule="gpipe"
    )
    with pytest.raises((ModelError, CommunicationError), match=r'the layer "4" \(KeepsInput\): .* uses self.x'):
        together(model, optimizer)
    hpctrain.close(model)


@pytest.mark.mpi(min_size=2)
def test_what_cannot_be_cut_is_refused_and_stays_whole(group):
    model = nn.Residual([nn.Linear(np, 3, 3), nn.Linear(np, 3, 3)])
    with pytest.raises(ModelError, match="the model is a Residual with passes of its own"):
        hpctrain.distribute(model, optim.Sgd(model.named_parameters(), 0.1), group=group, pipeline=group.size)
    model = type("Scaled", (nn.Sequential,), {"forward_pass": lambda self, x: None})(model.layers)
    with pytest.raises(ModelError, match="the model is a Scaled with passes of its own"):
        hpctrain.distribute(model, optim.Sgd(model.named_parameters(), 0.1), group=group, pipeline=group.size)
    model = nn.Sequential([nn.Linear(np, 3, 3), *(nn.Tanh(np) for _ in range(group.size))])
    optimizer = optim.Sgd(model.named_parameters(), 0.1)
    with pytest.raises(ModelError, match="nothing to train"):
        hpctrain.distribute(model, optimizer, group=group, pipeline=group.size)
    assert len(optimizer.parameters) == 2
    assert model.forward(Y.astype("float32")).shape == Y.shape
    with pytest.raises(SettingsError, match="support only one of them"):
        hpctrain.distribute(model, optimizer, group=group, pipeline=2, tensor=2)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("mesh", ["1f1b", "zb_v", "tensor"])
def test_one_dropout_at_several_places_has_the_masks_of_one_process(group, mesh):
    def build():
        dropout = nn.Dropout(np, 0.3, seed=0, name="shared")
        layers = [dropout]
        for inputs, outputs in (5, 12), (12, 6), *[(6, 6)] * 2 * group.size, (6, 3):
            layers += [nn.Linear(np, inputs, outputs, "float64"), dropout]
        model = nn.Sequential(layers)
        nn.initialize(model, seed=0)
        return model, optim.Adam(model.named_parameters(), lr=0.01)

    if mesh == "tensor":
        settings = {"tensor": group.size, "placements": {"1": hpctrain.column(), "3": hpctrain.row()}}
    else:
        settings = {"pipeline": group.size, "schedule": mesh, "micro_batches": 2 * group.size}
    model, optimizer = hpctrain.distribute(*build(), group=group, **settings)
    assert together(model, optimizer) == pytest.approx(alone(*build()), rel=1e-9)
    hpctrain.close(model)
