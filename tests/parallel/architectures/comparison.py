"""Trains an architecture on a mesh and in one process, and compares the gradients."""

import json
from functools import cache
from pathlib import Path

import torch

import hpctrain
from architectures.models import ARCHITECTURES
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in

RECORD = Path(__file__).with_name("outcomes.json")
WORKS = "yes"
MESHES = {
    "replicas": {},
    "shards": {"shard": "parameters"},
    "tensor": {"tensor": 2},
    "pipeline": {"pipeline": 2},
    "domain": {"domain": 2},
}
SAMPLES = 4
SCALES = 1, 2, 2  # later batches are longer than the example, and take branches that it has not shown


def recorded():
    return json.loads(RECORD.read_text())


def set_up(name):
    """With a rate of 0 the momentum is a sum of gradients, without the rounding of weights."""
    architecture = ARCHITECTURES[name]
    architecture.build()  # the import of a library may draw random numbers
    torch.manual_seed(0)
    model = architecture.build().train()
    with torch.no_grad():
        for weight in model.parameters():  # layers that begin as zeros would hide the gradients before them
            weight += 0.05 * torch.randn_like(weight)
    batches = [(architecture.inputs(SAMPLES, scale), torch.randn(SAMPLES, 1)) for scale in SCALES]
    return model, torch.optim.SGD(model.parameters(), lr=0.0, momentum=0.9), batches


def losses(outputs, phases):
    """Each output has its own target, so outputs in another order give another loss."""
    values = next(tensors_in(outputs)).flatten(1)
    return (values - (phases + torch.arange(values.shape[1])).sin()).square().mean(1)


def summed_gradients(model, optimizer):
    sums = {name: optimizer.state[weight].get("momentum_buffer") for name, weight in model.named_parameters()}
    return {name: total for name, total in sums.items() if total is not None}


@cache
def in_one_process(name):
    model, optimizer, batches = set_up(name)
    for inputs, phases in batches:
        optimizer.zero_grad()
        losses(call_with(model, inputs), phases).mean().backward()
        optimizer.step()
    return summed_gradients(model, optimizer)


def outcome(name, mesh, group):
    """`WORKS`, or the message with which `distribute` refuses the model. Raises for any other result."""
    expected = in_one_process(name)
    model, optimizer, batches = set_up(name)
    example = each_tensor(batches[0][0], lambda x: x[:2])
    try:
        hpctrain.distribute(model, optimizer, group=group, example_inputs=example, **MESHES[mesh])
    except hpctrain.InputError as refusal:
        return str(refusal)
    replica, replicas = hpctrain.replica(model)
    for batch in batches:
        optimizer.zero_grad()
        hpctrain.forward_backward(model, losses, *each_tensor(batch, lambda x: x[replica::replicas]))
        optimizer.step()
    hpctrain.close(model)

    gradients = summed_gradients(model, optimizer)
    largest = max(gradient.norm() for gradient in expected.values())
    for key, gradient in expected.items():
        # Some gradients are only rounding, such as that of a bias before a norm.
        error = (gradients[key] - gradient).norm()
        assert error <= 1e-4 * gradient.norm() + 1e-6 * largest, f"{key}: off by {error} of {gradient.norm()}"
    assert not any(gradients[key].any() for key in gradients.keys() - expected.keys())
    return WORKS
