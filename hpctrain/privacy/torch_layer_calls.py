"""Finds the calls of layers in the autograd graph of a loss: their inputs, and where their outputs get gradients.

The hooks of Opacus would miss a weight that is also used outside its layer, and let autograd compute the unclipped
gradients as well. Here each call is noted on its node of the graph, and ends with that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.autograd.graph import GradientEdge, get_gradient_edge

from hpctrain.errors import ModelError

_NOTE = "hpctrain.privacy"


class NotLayerwiseError(Exception):
    """The gradients of single samples do not follow from the calls of layers; the message says why."""


@dataclass(frozen=True)
class NotedCall:
    """`version`, `source`: the counter of changes of the inputs, and their node. `shape`, `number`: of the output."""

    layer: torch.nn.Module
    inputs: torch.Tensor
    version: int
    source: Any
    shape: torch.Size
    number: int


def watch_layers(model: torch.nn.Module) -> list[Any]:
    """Note the calls of its layers that have only weights. Returns the handles of the hooks."""
    return [
        layer.register_forward_hook(_note_call, prepend=True, with_kwargs=True)
        for layer in model.modules()
        if [*layer.parameters()] and not [*layer.children(), *layer.buffers()]
        if not isinstance(layer, torch.nn.RNNBase | torch.nn.EmbeddingBag) and "forward" not in vars(layer)
        if not any(torch.is_tensor(value) for value in vars(layer).values())  # such as the weight of weight_norm
    ]


def _note_call(layer: torch.nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any], output: Any) -> None:
    if kwargs or len(args) != 1 or not (torch.is_tensor(args[0]) and torch.is_tensor(output) and output.grad_fn):
        return
    weights = [weight for weight in layer._parameters.values() if weight is not None and weight.requires_grad]
    if not weights or not all(isinstance(weight, torch.nn.Parameter) for weight in weights):
        return
    inputs, made, base = args[0], output, output._base
    if base is not None and base.numel() == output.numel() and base.is_contiguous() and output.is_contiguous():
        made = base  # a change in place, such as that of a ReLU, takes the node of a view out of the graph
    if made.grad_fn and made is not inputs and made is not inputs._base:
        source = get_gradient_edge(inputs).node if inputs.requires_grad else None
        call = NotedCall(layer, inputs.detach(), inputs._version, source, output.shape, made.output_nr)
        made.grad_fn.metadata[_NOTE] = call  # type: ignore[index]  # a property


def layer_calls(
    loss: torch.Tensor, names: Mapping[torch.Tensor, str], num_samples: int
) -> list[tuple[NotedCall, GradientEdge]]:
    """All through which `loss` depends on the weights with these names. Raises NotLayerwiseError and ModelError."""
    waiting: list[Any] = [loss.grad_fn]
    found, seen, obstacle = [], set(), ""
    while waiting:
        if (node := waiting.pop()) is None or node in seen:
            continue
        seen.add(node)
        call = node.metadata.get(_NOTE)
        if call and (name := next(filter(None, map(names.get, call.layer._parameters.values())), "")):
            if not call.inputs.shape[:1] == call.shape[:1] == (num_samples,):
                obstacle = f"the layer of {name} does not get the samples on its first axis"
            if call.inputs._version != call.version:
                obstacle = f"the inputs of the layer of {name} are changed in place"
            found.append((call, GradientEdge(node, call.number)))
            waiting.append(call.source)
        elif hasattr(node, "variable") and node.variable in names:
            obstacle = f"{names[node.variable]} is not only used by a simple layer with one input and one output"
        elif node.name() == "CheckpointFunctionBackward":
            raise ModelError("privacy cannot see the layers in a reentrant checkpoint: pass use_reentrant=False")
        else:
            waiting += [earlier for earlier, _ in node.next_functions]
    if obstacle:
        raise NotLayerwiseError(obstacle)
    return found


def output_gradients(
    loss: torch.Tensor, calls: Sequence[tuple[NotedCall, GradientEdge]], *, retain_graph: bool = False
) -> list[tuple[NotedCall, torch.Tensor]]:
    """A backward pass that computes no gradients of weights."""
    edges = [edge for _, edge in calls]
    found = torch.autograd.grad(loss, edges, retain_graph=retain_graph, allow_unused=True) if calls else ()
    pairs = zip(calls, found, strict=True)
    return [(call, gradient.reshape(call.shape)) for (call, _), gradient in pairs if gradient is not None]
