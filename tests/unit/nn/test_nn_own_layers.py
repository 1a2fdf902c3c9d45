"""What a user needs for a layer of their own: the public names, initial weights, and messages for mistakes."""

import copy
import subprocess
import sys

import numpy as np
import pytest
from support import own_layers
from support.own_layers import Gain, Gated, KeepsInput, Wider

from hpctrain import ModelError, nn, optim
from hpctrain.job.settings import Model
from hpctrain.models.build import build_nn
from hpctrain.nn.own_model import check_model

X = np.random.default_rng(0).normal(size=(2, 3))
SIZES = {"dtype": "float64", "seed": 3, "num_outputs": 10}


def changed(base=Gain, **methods):
    return type("Mine", (base,), methods)(np, 3, "float64")


def values(model):
    return {name: parameter.value for name, parameter in model.named_parameters()}


def test_all_public_names_load_without_torch():
    program = "import sys, hpctrain; from hpctrain.nn import *; from hpctrain.optim import *; hpctrain.nn.Linear; "
    program += "hpctrain.forward_backward, hpctrain.predict, hpctrain.replica; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert {"Module", "Parameter", "Sequential", "initialize", "check_gradients"} <= {*dir(nn)}
    assert "Adam" in dir(optim)


def test_initial_weights_are_those_of_a_job():
    built_in = values(build_nn(Model(kind="mlp", hidden=[16]), np, input_shape=(1, 8, 8), **SIZES))
    own = values(own_layers.like_built_in(np, **SIZES))
    assert own.keys() == built_in.keys()
    for name in own:
        np.testing.assert_array_equal(own[name], built_in[name])


def test_own_layers_keep_their_weights_and_our_layers_in_them_get_theirs():
    class Plain(nn.Linear):
        pass

    class Identity(nn.Linear):
        def __init__(self):
            super().__init__(np, 3, 3)
            self.weight.value[...] = np.eye(3)

    model = nn.Sequential([Gain(np, 3), Gated(np, 3), Plain(np, 3, 3), Identity(), nn.LayerNorm(np, 3)])
    nn.initialize(model, 0)
    found = values(model)
    assert (found["0.gain"] == 1).all()
    assert not found["1.shift"].any()
    assert all(found[name].all() for name in ("1.gate.0.weight", "1.gate.0.bias", "2.weight", "2.bias"))
    np.testing.assert_array_equal(found["3.weight"], np.eye(3))
    assert (found["4.weight"] == 1).all()
    nn.initialize(alone := nn.Linear(np, 3, 3), 0)
    assert alone.bias.value.all()


def images():
    return np.random.default_rng(0).integers(0, 3, (3, 2, 4, 4)).astype("float32")  # with zeros and ties


def convolutional():
    layers = [nn.Conv2d(np, 2, 3, 3, padding=1), nn.ReLU(np), nn.MaxPool2d(np, 2), nn.Upsample2d(np, 2)]
    return nn.Sequential([nn.ReLU(np), *layers, nn.AvgPool2d(np, 2), nn.Flatten(), nn.Linear(np, 12, 2)])


def of_tokens():
    layers = [nn.Embedding(np, 5, 4), nn.Positions(np, 3, 4), nn.Linear(np, 4, 12), nn.CausalAttention(np, 2)]
    return nn.Sequential([*layers, nn.LSTM(np, 4, 4), nn.RNN(np, 4, 3), nn.LastPosition(np), nn.Sigmoid(np)])


class Rounds(Gain):
    def _forward(self, x):
        return (x * self.gain.value).astype("float32"), x


class Draws(nn.Module):
    def _forward(self, x):
        mask = np.random.rand(*x.shape) < 0.5
        return x * mask, mask

    def _backward_input(self, gradient, mask):
        return gradient * mask, None


@pytest.mark.parametrize(
    ("make", "x"),
    [
        (lambda: Gain(np, 3, "float32"), X),
        (lambda: Rounds(np, 3, "float32"), X),
        (lambda: Gated(np, 3), X),
        (Draws, X),
        (lambda: Wrapped(restores=True), X),
        (convolutional, images()),
        (of_tokens, np.array([[0, 4, 1], [2, 2, 3]])),
        (lambda: own_layers.network(np, "float32", 0, (3,), 2, width=200, tied=True), X),
    ],
)
def test_right_gradients_pass_and_the_layer_stays_as_it_was(make, x):
    layer = make()
    before = [(its.value, its.value.copy(), its.gradient) for _, its in layer.named_parameters()]
    state = np.random.get_state()[1].copy()
    nn.check_gradients(layer, x)
    for (value, numbers, gradient), (_, parameter) in zip(before, layer.named_parameters(), strict=True):
        assert parameter.value is value
        assert parameter.gradient is gradient
        np.testing.assert_array_equal(value, numbers)
        assert not gradient.any()
    np.testing.assert_array_equal(np.random.get_state()[1], state)


def add(self, gradient):
    self.gain.gradient += gradient


def overwrite(self, kept):
    self.gain.gradient[...] = (kept[0] * kept[1]).sum(0)


def replace(self, kept):
    self.gain.gradient = self.gain.gradient + (kept[0] * kept[1]).sum(0)


def in_place(self, gradient, x):
    kept = gradient.copy(), x
    gradient *= self.gain.value
    return gradient, kept


def last_pass_only(self, gradient, saved):
    x, gate, _ = saved
    return gradient * gate + self.gate.backward(gradient * x), (gradient, [])


class Square:
    """A layer of a course."""

    def forward(self, x):
        self.x = x
        return x * x

    def backward(self, gradient):
        return 2 * self.x * gradient


class Wrapped(nn.Module):
    def __init__(self, restores):
        super().__init__()
        self.layer, self.restores = Square(), restores

    def _forward(self, x):
        return self.layer.forward(x), x

    def _backward_input(self, gradient, x):
        if self.restores:
            self.layer.x = x
        return self.layer.backward(gradient), None


WRONG = {
    "wrong gradient of the input": changed(_backward_input=lambda self, g, x: (g, (g, x))),
    'wrong gradient of "gain"': changed(_backward_weight=lambda self, kept: add(self, (kept[0] * kept[1]).mean(0))),
    'wrong gradient of "1.gain"': nn.Sequential(
        [Gain(np, 3), changed(_backward_weight=lambda self, kept: add(self, 1.002 * (kept[0] * kept[1]).sum(0)))]
    ),
    'overwrites the gradient of "gain"': changed(_backward_weight=overwrite),
    "changes its input or the gradient": changed(_backward_input=in_place),
    "writes each output into the same array": changed(
        _forward=lambda self, x: (np.multiply(x, self.gain.value, out=self.out), x), out=np.empty_like(X)
    ),
    "uses self.layer, which another pass has replaced": Wrapped(restores=False),
    "uses self.x, which another pass has replaced": KeepsInput(np, 3),
    r"calls backward\(\) of a layer in it": changed(Gated, _backward_input=last_pass_only),
    'replaces the gradient of "gain"': changed(_backward_weight=replace),
    "gradient of float32, but the input is float64": changed(
        _backward_input=lambda self, g, x: ((g * self.gain.value).astype("float32"), (g, x))
    ),
}


@pytest.mark.parametrize("message", WRONG)
def test_wrong_gradients_are_named(message):
    with pytest.raises(ModelError, match=message):
        nn.check_gradients(WRONG[message], X)


@pytest.mark.parametrize(
    ("layer", "message"),
    [
        (changed(_forward=lambda self, x: x), r"Mine: _forward returns an array of shape \(2, 3\), but .* a pair"),
        (changed(_backward_input=lambda self, g, x: g), "Mine: _backward_input returns an array .* a pair"),
        (Wider(np, 3), r"Wider: _backward_input returns an array of shape \(2, 1\), but .* \(2, 3\)"),
        (changed(_backward_weight=lambda self, kept: add(self, kept[0])), r'Mine: _backward_weight .* "gain" \(3,\)'),
    ],
)
def test_mistakes_are_named_in_any_pass(layer, message):
    model = nn.Sequential([nn.Linear(np, 3, 3, "float64"), layer])
    with pytest.raises(ModelError, match=message):
        model.backward(model.forward(X))


def test_a_loop_that_makes_its_own_passes_only_gets_a_warning_for_what_need_not_harm_it():
    layer = changed(_backward_weight=replace)
    with pytest.warns(UserWarning, match='Mine: _backward_weight replaces the gradient of "gain"'):
        layer.backward(layer.forward(X))
    np.testing.assert_allclose(layer.gain.gradient, (X * X).sum(0))
    keeping = KeepsInput(np, 3)
    for x in (X, 2 * X):
        keeping.backward(keeping.forward(x))
    np.testing.assert_allclose(keeping.gain.gradient, 5 * (X * X).sum(0))


def test_a_loop_with_two_passes_may_read_a_counter_of_calls():
    def forward(self, x):
        self.calls += 1
        return x, x

    layer = changed(calls=0, _forward=forward, _backward_input=lambda self, g, x: (g * self.calls, (g, x)))
    (_, first), _ = layer.forward_pass(X), layer.forward_pass(2 * X)
    with pytest.warns(UserWarning, match="uses self.calls"):
        np.testing.assert_array_equal(layer.backward_pass(X, first), 2 * X)


def test_a_loop_with_two_passes_may_copy_the_output_from_a_reused_array():
    layer = changed(_forward=lambda self, x: (np.multiply(x, self.gain.value, out=self.out), x), out=np.empty_like(X))
    (_, first), _ = layer.forward_pass(X), layer.forward_pass(2 * X)
    with pytest.warns(UserWarning, match="into the same array"):
        layer.backward_pass(X, first)
    np.testing.assert_allclose(layer.gain.gradient, (X * X).sum(0))


def test_running_statistics_and_shapes_are_no_state_of_a_pass():
    def forward(self, x):
        self.sum, self.shape = x.sum(0), x.shape
        return x * self.gain.value, x

    def backward_input(self, gradient, x):
        return gradient.reshape(self.shape) * self.gain.value, (gradient, x)

    layer = changed(_forward=forward, _backward_input=backward_input)  # its _backward_weight calls `gradient.sum`
    passes = [layer.forward_pass(x) for x in (X, 2 * X)]
    for _, saved in passes:
        layer.backward_pass(X, saved)
    np.testing.assert_allclose(layer.gain.gradient, 3 * (X * X).sum(0))


def test_the_passes_of_a_subclass_of_sequential_are_not_bypassed():
    class Doubled(nn.Sequential):
        def _forward(self, x):
            output, saved = super()._forward(x)
            return 2 * output, saved

        def _backward_input(self, gradient, saved):
            return super()._backward_input(2 * gradient, saved)

    layer = Doubled([Gain(np, 3)])
    nn.Sequential([layer]).skip_input_gradient()
    layer.forward(X)
    np.testing.assert_array_equal(layer.backward(X), 2 * X)


def test_layers_of_a_loop_may_use_the_last_pass_in_their_own_way():
    own_forward = changed(forward=lambda self, x: x, _backward_input=lambda self, g, _: (g, (g, X)))
    np.testing.assert_array_equal(own_forward.backward(own_forward.forward(X)), X)
    peeking = changed(_backward_input=lambda self, g, _: (g, (g, self._saved)))
    peeking.backward(peeking.forward(X))
    np.testing.assert_allclose(peeking.gain.gradient, (X * X).sum(0))
    first = nn.Sequential([Wider(np, 3), nn.Tanh(np)])
    with pytest.warns(UserWarning, match="must have the input's shape"):
        first.backward(first.forward(X))


def test_a_copy_has_its_own_passes():
    keeping = KeepsInput(np, 3)
    shared = nn.Sequential([keeping, nn.Tanh(np), copy.copy(keeping)])
    other = copy.deepcopy(shared)
    for model in (shared, other):
        model.backward(model.forward(X))
    assert other.layers[0].gain is other.layers[2].gain is not keeping.gain
    np.testing.assert_array_equal(other.layers[0].gain.gradient, keeping.gain.gradient)


def test_transposed_weights_are_trained():
    parameter = nn.Parameter(X.copy().T, np.ones_like(X).T)
    optim.Sgd([("weight", parameter)], lr=0.5).step()
    np.testing.assert_array_equal(parameter.value, X.T - 0.5)


def with_attribute(name, value):
    layer = Gain(np, 3)
    setattr(layer, name, value(layer))
    return layer


class NoInit(Gain):
    def __init__(self):
        self.gain = nn.Parameter.zeros(np, (3,), "float64")


@pytest.mark.parametrize(
    ("layer", "message"),
    [
        (NoInit(), r"\(NoInit\) does not call super"),
        (changed(named_parameters=lambda self: {"gain": self.gain}), "must return a list of pairs"),
        (changed(named_parameters=lambda self: [("a", self.gain)] * 2), "several parameters with the same name"),
        (changed(named_parameters=lambda self: []), r"weights in self.gain that named_parameters\(\) does not list"),
        (changed(_backward_weight=nn.Module._backward_weight), "no method _backward_weight"),
        (changed(Gated, modules=nn.Module.modules), r"contains a Sequential in self.gate, but modules\(\)"),
        (with_attribute("w", lambda layer: layer.gain.value), 'keeps an array of the parameter "gain" in self.w'),
        (with_attribute("gain", lambda _: nn.Parameter(np.ones(3), np.zeros(4))), r"float64 \(4,\) as the gradient"),
        (with_attribute("gain", lambda _: nn.Parameter(np.ones(3), np.zeros(3, "f4"))), r"float32 \(3,\) as the grad"),
        (with_attribute("gain", lambda _: nn.Parameter(np.ones(3, int), np.zeros(3, int))), "array of real numbers"),
    ],
)
def test_weights_that_would_not_be_trained_are_refused(layer, message):
    with pytest.raises(ModelError, match=f'the layer "1.0" .*{message}'):
        check_model(nn.Sequential([nn.Tanh(np), nn.Sequential([layer])]))


def test_layers_that_do_not_fit_are_named():
    with pytest.raises(ModelError, match=r'the layer "1" of a Sequential is <class .*Flatten'):
        nn.Sequential([nn.Tanh(np), nn.Flatten])
    with pytest.raises(ModelError, match=r"from 6 to 2 features got inputs of shape \(2, 3\)"):
        nn.Linear(np, 6, 2).forward(X)
    with pytest.raises(ValueError, match=r'in the layer "1" \(Gain\), whose input has the shape \(2, 3\)'):
        nn.Sequential([nn.Tanh(np), Gain(np, 4)]).forward(X)
