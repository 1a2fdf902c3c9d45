"""`forward_backward`, `predict` and `replica`: the calls of a loop that work on any mesh, for either library."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.registry import synchronizer_of


def forward_backward(
    model: Any, loss_fn: Callable[[Any, Any], Any], inputs: Any, targets: Any, *, weights: Any = None
) -> float:
    """Compute the gradients of a batch. Returns its mean loss over the samples of all replicas, on every rank.

        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, loss_fn, inputs, targets)
        optimizer.step()

    It replaces `loss = loss_fn(model(inputs), targets)` and `loss.backward()`, and works on any mesh: one rank,
    replicas, pipeline stages, or both. Batches are divided into micro-batches, as set in `distribute`. Means are exact,
    even if replicas have different numbers of samples, or none. In `torch.no_grad()` no gradients are computed: use it
    for the loss of test data, or for another sum over samples, such as the number of correct predictions.

    A model of `hpctrain.nn` has no autograd, so its `loss_fn` returns a pair: the loss of each sample or their sum, and
    the gradient of that sum with respect to the outputs. See docs/numpy.md.

    Args:
        model: the one returned by `distribute`.
        loss_fn: returns the loss of each sample, (n,), or their sum, e.g. `partial(cross_entropy, reduction="sum")`.
            It gets each sample once, on the last stage, and there on every rank that has a part of the layers. If it
            computes the loss with Python numbers that may depend on the samples, the check that it is a sum may need
            further calls; see docs/pipeline.md.
        inputs: (n, ...), the part of this replica, the same on all its stages; see `replica`. If the batch is divided
            as shown there, dropout in stages is the same on every mesh. For a model with several arguments, pass a
            tuple, or a dict by their names.
        targets: (n, ...), also if `loss_fn` does not use them. For several losses pass a tuple, list or dict, which is
            passed on to `loss_fn`. Both may be nested; values other than tensors are passed on undivided.
        weights: (n, ...), how much each sample counts, such as the mask of its real tokens. The sum of all losses is
            then divided by the sum of the weights of all replicas, not by the number of samples; if that is 0, the loss
            is 0. Losses are not multiplied by them.

    All ranks must call this. Raises ModelError for a model that is not distributed, ranks that do not step together,
    stages with different numbers of samples, different numbers of inputs and targets, stages whose last step
    ended with an exception, and negative weights. If the loss is not a
    sum over samples, every rank raises it, and there are no gradients for a step. If a stage raises any other exception
    during the step, for example in `loss_fn` or a hook, all other ranks raise CommunicationError with its cause.
    """
    if is_torch(model):
        from hpctrain.model_parallel.forward_backward.torch_forward_backward import torch_forward_backward

        return torch_forward_backward(model, loss_fn, inputs, targets, weights=weights)
    from hpctrain.model_parallel.forward_backward.nn_loop_passes import passes_of

    return passes_of(model, "forward_backward()").train(loss_fn, inputs, targets, weights)


def predict(model: Any, inputs: Any) -> Any:
    """The result of `model(inputs)` in `torch.no_grad()`, on every rank of the replica, also in stages.

        number, count = hpctrain.replica(model)
        classes = hpctrain.predict(model.eval(), inputs[number::count]).argmax(1)

    Outputs are whole: with all classes of a layer that `classes()` divides, and all rows of images. The model stays in
    its mode, so call `model.eval()` first. A model of `hpctrain.nn` returns one array.

    Args:
        model: the one returned by `distribute`.
        inputs: as for `forward_backward`: (n, ...), the part of this replica, the same on all its ranks. n may be 0.

    Returns tensors, or tuples, lists and dicts of them. With stages or `domain`, other objects in these become None,
    except numbers and strings.

    All ranks must call this. Raises what `forward_backward` raises, and ModelError if the outputs of micro-batches
    cannot be joined, such as a mean over their samples.
    """
    if is_torch(model):
        from hpctrain.model_parallel.forward_backward.torch_predict import torch_predict

        return torch_predict(model, inputs)
    from hpctrain.model_parallel.forward_backward.nn_loop_passes import passes_of

    return passes_of(model, "predict()").predict(inputs)


def replica(model: Any) -> tuple[int, int]:
    """The number of this rank's replica of a distributed model, from 0, and the number of replicas.

        number, count = hpctrain.replica(model)
        inputs, targets = inputs[number::count], targets[number::count]

    Ranks that hold stages, layers or images of the same replica compute the same samples. Raises ModelError for a model
    that is not distributed.
    """
    plan = synchronizer_of(model, "replica()").plan
    return plan.part_of_batch(plan.axes["data"])[0], plan.num_replicas
