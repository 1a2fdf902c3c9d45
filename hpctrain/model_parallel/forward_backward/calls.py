"""`forward_backward`, `predict` and `replica`: the calls of a loop that work on any mesh, for either library."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.registry import synchronizer_of


def forward_backward(
    model: Any, loss_fn: Callable[[Any, Any], Any], inputs: Any, targets: Any, *, weights: Any = None
) -> float:
    """Compute the loss and the gradients of a batch, on any mesh, also in a pipeline.

    It replaces the two lines `loss = loss_fn(model(inputs), targets)` and `loss.backward()`. It cuts the batch into
    micro-batches, as the arguments of `distribute` say. The loss and the gradients are exact means over the samples of
    all replicas, even if replicas have different numbers of samples, or none. All ranks must call this.

    Inside `torch.no_grad()`, no gradients are computed. Use that for the validation loss, or for the mean of another
    value of each sample, such as whether its prediction is correct.

    A model of `hpctrain.nn` has no autograd, so its `loss_fn` returns a pair: the losses, and the gradient of their sum
    with respect to the outputs. See docs/numpy.md.

    Args:
        model: a model from `distribute`.
        loss_fn: a function of the outputs and the targets. It returns the loss of each sample, with the shape (n,), or
            the sum of these losses. It must not return their mean. `loss_fn` gets each sample once, on every rank that
            has a part of the last stage. hpctrain may call `loss_fn` again, to check that it returns a sum. That
            happens only if `loss_fn` computes with Python numbers that may depend on the samples. See docs/pipeline.md.
        inputs: the samples of this replica, with the shape (n, ...). All ranks of a replica must pass the same samples.
            If you divide the batch as the example of `replica` does, dropout in a pipeline is the same on every mesh.
            For a model with several arguments, pass a tuple, or a dict of the arguments by name.
        targets: the targets of these samples, with the shape (n, ...), also if `loss_fn` does not use them. For several
            losses, pass a tuple, a list or a dict, which `loss_fn` then gets. Inputs and targets may be nested. Values
            in them that are not tensors go unchanged to each micro-batch.
        weights: how much each sample counts, with the shape (n, ...), such as the mask of its real tokens. The sum of
            all losses is then divided by the sum of the weights of all replicas, and not by the number of samples. If
            the weights add up to 0, the loss is 0. The losses are not multiplied by the weights.

    Returns:
        The mean loss over the samples of all replicas, as a Python float, on every rank.

    Raises ModelError in these cases:

    - The model is not distributed, or its ranks do not make each step together.
    - The stages of a replica have different numbers of samples, or the numbers of inputs and targets differ.
    - The previous training step of a pipeline has ended with an exception.
    - A weight is negative.
    - The loss is not a sum over samples. Every rank then raises the error, and there are no gradients for a step.

    If one stage raises another exception, for example in `loss_fn` or in a hook, all other ranks raise
    CommunicationError with its cause.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, pipeline=2)
        number, count = hpctrain.replica(model)
        loss_of_each_sample = torch.nn.CrossEntropyLoss(reduction="none")
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, loss_of_each_sample, x[number::count], y[number::count])
        optimizer.step()
    """
    if is_torch(model):
        from hpctrain.model_parallel.forward_backward.torch_forward_backward import torch_forward_backward

        return torch_forward_backward(model, loss_fn, inputs, targets, weights=weights)
    from hpctrain.model_parallel.forward_backward.nn_loop_passes import passes_of

    return passes_of(model, "forward_backward()").train(loss_fn, inputs, targets, weights)


def predict(model: Any, inputs: Any) -> Any:
    """Compute the outputs of a distributed model without gradients, on any mesh, also in a pipeline.

    Every rank of a replica gets the whole outputs for the samples of that replica. Outputs that are split among ranks,
    by `classes()` or by `domain`, are put together again. The model stays in its mode, so call `model.eval()` first.
    All ranks must call this.

    Args:
        model: a model from `distribute`.
        inputs: the samples of this replica, with the shape (n, ...), as for `forward_backward`. All ranks of a replica
            must pass the same samples. n may be 0.

    Returns:
        What `model(inputs)` returns: a tensor, or tuples, lists and dicts of tensors. With `pipeline` or `domain`,
        other objects in the result become None, except numbers and strings. For a model of `hpctrain.nn`, the result is
        one array.

    Raises the errors of `forward_backward`. It also raises ModelError if the outputs of the micro-batches cannot be
    concatenated, for example if the model returns a mean over its samples.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, pipeline=2)
        number, count = hpctrain.replica(model)
        model.eval()
        logits = hpctrain.predict(model, x[number::count])
        assert logits.shape == (len(x[number::count]), 2)
    """
    if is_torch(model):
        from hpctrain.model_parallel.forward_backward.torch_predict import torch_predict

        return torch_predict(model, inputs)
    from hpctrain.model_parallel.forward_backward.nn_loop_passes import passes_of

    return passes_of(model, "predict()").predict(inputs)


def replica(model: Any) -> tuple[int, int]:
    """Return which replica of a distributed model this rank belongs to, and the number of replicas.

    A replica is one copy of the model. With `pipeline`, `tensor` or `domain`, several ranks form one replica, and they
    need the same samples. So divide a batch by the result of this function, and not by the rank. Any rank may call this
    alone.

    Args:
        model: a model from `distribute`.

    Returns:
        A pair: the number of this rank's replica, from 0, and the number of replicas.

    Raises ModelError if the model is not distributed.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, pipeline=2)
        number, count = hpctrain.replica(model)
        assert count == world.size // 2
        inputs, targets = x[number::count], y[number::count]
    """
    plan = synchronizer_of(model, "replica()").plan
    return plan.part_of_batch(plan.axes["data"])[0], plan.num_replicas
