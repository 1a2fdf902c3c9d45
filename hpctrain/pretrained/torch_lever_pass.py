"""The forward pass of a language model that computes only what its loss needs: see `training.levers`.

It is part of the model's own `forward`, because a mesh divides that. The model takes a padded batch and returns a loss
for each sample, so the code around it finds the samples on the first axis.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import partial, update_wrapper
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from hpctrain.model_parallel.domain.torch_positions import all_positions, by_position, divided, num_ranks
from hpctrain.pretrained.torch_record_attention import attending_within
from hpctrain.pretrained.torch_token_layout import TokenLayout
from hpctrain.pretrained.torch_token_loss import token_losses

# Each chunk reads the weights of the head and writes their gradient, so smaller ones would be bound by the memory.
_CHUNK_LOGITS, _FEWEST_CHUNK_TOKENS = 2**26, 512

LossesOf = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

LOSSES = "logits"
"""The key of the losses. Under a new one, ranks of `tensor` would compare them in each pass, and wait for the GPU."""


def accept_layouts(model: Any, losses_of: LossesOf = token_losses) -> None:
    """Let the model also take the arguments of `sample_losses`. Other calls are unchanged."""
    model.forward = update_wrapper(partial(_forward, model, losses_of), model.forward)  # generate() reads its signature


def _forward(model: Any, losses_of: LossesOf, /, *arguments: Any, **options: Any) -> Any:
    if "layout" in options:
        return sample_losses(model, *arguments, **options, losses_of=losses_of)
    return type(model).forward(model, *arguments, **options)


def call_unpadded(model: Any, input_ids: torch.Tensor, layout: TokenLayout) -> Any:
    """Return the outputs for the row of a batch."""
    row = input_ids.flatten()[layout.places][None]
    # Without a mask, transformers would search the positions for records, and wait for the GPU.
    mask = torch.ones_like(row)
    with attending_within(layout):
        return type(model).forward(
            model, input_ids=divided(row, -1), position_ids=layout.positions[None], attention_mask=mask
        )


def sample_losses(
    model: Any,
    input_ids: torch.Tensor,
    layout: TokenLayout,
    levers: Collection[str],
    *,
    losses_of: LossesOf = token_losses,
    **options: Any,
) -> dict[str, Any]:
    """Return `LOSSES`, the sum for each sample, and the model's "aux_loss". `options` are for a padded batch."""
    head = model.get_output_embeddings()
    places = layout.places[layout.labelled]
    rows = layout.labelled if "unpadded" in levers else places
    chunk_tokens = len(rows)
    if "chunked" in levers:
        chunk_tokens = num_ranks() * max(
            _CHUNK_LOGITS // model.config.get_text_config().vocab_size, _FEWEST_CHUNK_TOKENS
        )
    chunks: list[torch.Tensor] = []

    def select_labelled(_: Any, inputs: tuple[torch.Tensor]) -> torch.Tensor:
        labelled = all_positions(inputs[0]).flatten(0, 1).index_select(0, rows)
        chunks.extend(divided(chunk, -2) for chunk in torch.split(labelled, chunk_tokens))
        return chunks[0][None]

    with head.register_forward_pre_hook(select_labelled, prepend=True) if "labelled" in levers else nullcontext():
        if "unpadded" in levers:
            outputs = call_unpadded(model, input_ids, layout)
        else:
            outputs = type(model).forward(model, input_ids=input_ids, **options)
    logits = outputs["logits"].flatten(0, 1)
    targets = torch.split(layout.targets, chunk_tokens)
    losses = [by_position(losses_of, logits if "labelled" in levers else logits[rows], targets[0])]
    # The logits of further chunks are not kept, but computed again in the backward pass.
    for hidden, chunk_targets in zip(chunks[1:], targets[1:], strict=True):
        losses.append(checkpoint(_head_losses, head, losses_of, hidden, chunk_targets, use_reentrant=False))
    padded = losses[0].new_zeros(input_ids.numel()).index_copy(0, places, torch.cat(losses))
    return {LOSSES: padded.view(input_ids.shape).sum(1), "aux_loss": outputs.get("aux_loss")}


def _head_losses(head: Any, losses_of: LossesOf, hidden: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    logits = head(hidden[None])
    if type(logits) is torch.Tensor and logits.is_cuda:
        _sum_in_place(logits.grad_fn)
    return by_position(losses_of, logits.flatten(0, 1), targets)


def _sum_in_place(node: Any, depth: int = 2) -> None:
    """The gradient of a Linear's weight is a transposed view, and autograd sums two views into a third tensor.

    For the chunks of a head that would be the peak of a step. `.data` has the same memory, but is no view.
    """
    if node is not None and node.name() == "TBackward0":
        node.register_hook(lambda gradients, _: None if gradients[0] is None else (gradients[0].data,))
    elif node is not None and depth:
        for earlier, _ in node.next_functions:
            _sum_in_place(earlier, depth - 1)
