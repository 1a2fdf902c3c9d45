"""A tracked object that the script has replaced is named. A wrapper, a view or a reused name is not."""

import copy

import numpy as np
import pytest
import torch

from hpctrain.checks.resume.replaced_objects import ReplacedObjects

SET_UP = """
class Net:
    pass

w, b = np.zeros(3), np.zeros(1)
params, state, net = [w, b], {"w": np.zeros(3), "n": 0}, Net()
net.params = params
model, t = torch.nn.Sequential(torch.nn.Linear(2, 2)), torch.zeros(3, requires_grad=True)
previous, evaluated = b, model
opt = torch.optim.SGD(model.parameters())
steps = torch.optim.lr_scheduler.StepLR(opt, 1)
"""

# What is tracked, what a step does, and the line that the warning advises.
CASES = {
    "list": ("params", "params = [p - 1 for p in params]", "`params[:] = ...`"),
    "attribute": ("params", "net.params = [p - 1 for p in params]", "`net.params[:] = ...`"),
    "array": ("w", "w = w - 1", "`w[...] = ...`"),
    "array in a list": ("params", "w = w - 1", "`w[...] = ...`"),
    "dict": ("state", "state = {**state, 'w': state['w'] - 1}", "`state.update(...)`"),
    "tensor": ("t", "t = (t - 1).detach().requires_grad_()", "`t.data[...] = ...`"),
    "model": ("model", "model = torch.nn.Sequential(torch.nn.Linear(2, 2))", "`run.track(model=model)`"),
    "scheduler": ("steps", "steps = torch.optim.lr_scheduler.StepLR(opt, 2)", "`run.track(steps=steps)`"),
    "in place": ("params", "params[:] = [p - 1 for p in params]", ""),
    "items": ("state", "state['w'] = state['w'] - 1", ""),
    "put back": ("params", "w = w - 1; params[0] = w", ""),
    "loop variable": ("params", "for w in params: w -= 1", ""),
    "name used again": ("params", "params[0] -= 1; w = np.ones(3)", ""),
    "second name": ("b", "previous = b.copy(); b -= 1", ""),
    "second name of a model": ("model", "model[0].bias.data += 1; evaluated = copy.deepcopy(model)", ""),
    "second name of a frozen model": ("model", "evaluated = copy.deepcopy(model)", ""),
    "other use": ("params", "params = 'done'", ""),
    "view": ("w", "w = w[::1]", ""),
    "detached": ("t", "t = t.detach()", ""),
    "copy of the list": ("params", "params = list(params)", ""),
    "wrapped": ("model", "model = torch.nn.Sequential(model)", ""),
    "compiled": ("model", "model = torch.compile(model)", ""),
}


@pytest.mark.parametrize("case", CASES)
def test_only_replacements_are_named_once(case):
    name, step, advice = CASES[case]
    variables = {"np": np, "copy": copy, "torch": torch, "__name__": "__main__"}
    exec(SET_UP, variables)
    tracked, replaced = {name: variables[name]}, ReplacedObjects()
    replaced.on_track(tracked, variables)
    exec(step, variables)
    assert [advice in sentence for sentence in replaced.findings(tracked, variables)] == [True] * bool(advice)
    assert not replaced.findings(tracked, variables)


@pytest.mark.parametrize("holder", ["frozen = net", "nets = {'teacher': net}"])
def test_a_loop_variable_is_free_while_the_script_holds_the_object(holder):
    replaced, variables = ReplacedObjects(), {"net": torch.nn.Linear(2, 2)}
    tracked = {"teacher": variables["net"]}
    exec(holder, {}, variables)
    replaced.on_track(tracked, variables)
    assert not replaced.findings(tracked, {**variables, "net": torch.nn.Linear(2, 2)})


def test_an_object_that_is_tracked_again_is_not_replaced():
    replaced, variables = ReplacedObjects(), {"w": np.zeros(3)}
    for _ in range(2):
        variables["w"] = variables["w"] - 1
        replaced.on_track({**variables}, variables)
    assert not replaced.findings({**variables}, variables)


def test_an_argument_of_the_function_that_trains_is_named_too():
    replaced, tracked = ReplacedObjects(), {"w": np.zeros(3)}
    replaced.on_track(tracked, tracked)
    replaced.add_places(tracked, {**tracked, "train:weights": tracked["w"]})
    (sentence,) = replaced.findings(tracked, {**tracked, "train:weights": tracked["w"] - 1})
    assert "`weights[...] = ...`" in sentence
