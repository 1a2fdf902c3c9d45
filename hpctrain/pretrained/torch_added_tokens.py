"""`model.added_tokens`: new tokens in the tokenizer, and their rows in the embedding and the output layer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from hpctrain.pretrained.torch_weights import Unread


def add_tokens(tokenizer: Any, tokens: Sequence[str], template: str) -> None:
    """Make each text one token. Those in the chat template are special, so that decoding can skip them."""
    from tokenizers import AddedToken

    known = tokenizer.get_added_vocab()
    new = [token for token in tokens if token not in known]
    tokenizer.add_tokens([AddedToken(token, normalized=False, special=token in template) for token in new])


def token_layers(model: Any) -> dict[str, Any]:
    """Return the layers that have a row for each token, by name."""
    ends = (model.get_input_embeddings(), model.get_output_embeddings())
    return {name: layer for name, layer in model.named_modules() if layer in ends}


def grow_embeddings(model: Any, unread: Unread, num_tokens: int) -> None:
    """Append the missing rows. They start as the mean of the others, which hardly changes the model's predictions.

    These layers hold their values afterwards, because peft copies rows. `unread` says how to read them again.
    """
    readers = {}
    for name, weights in _token_weights(model).items():
        if weights in unread:
            readers[name] = unread.pop(weights)
            weights.data = readers[name]()
    num_stored = len(model.get_input_embeddings().weight)
    if num_tokens > num_stored:  # many models have spare rows
        model.resize_token_embeddings(num_tokens, mean_resizing=False)
    for name, weights in _token_weights(model).items():
        values = weights.detach().numpy()
        values[num_stored:] = values[:num_stored].mean(0, dtype="float64")  # torch's sum depends on its threads
        if name in readers and num_tokens <= num_stored:
            unread[weights] = readers[name]  # unchanged, so checkpoints can leave it out
        elif name in readers:
            unread[weights] = partial(_with_rows, readers[name], weights.detach()[num_stored:].clone())


def _token_weights(model: Any) -> dict[str, torch.Tensor]:
    wanted = {weights for layer in token_layers(model).values() for weights in layer.parameters()}
    return {name: weights for name, weights in model.named_parameters() if weights in wanted}


def _with_rows(read: Callable[[], torch.Tensor], rows: torch.Tensor) -> torch.Tensor:
    return torch.cat([read(), rows])


@torch.no_grad()
def token_outputs(model: Any) -> torch.Tensor:
    """Pass two tokens through embedding and output layer alone. peft 0.15 drops their scale and their bias."""
    outputs = [model.get_input_embeddings()(torch.arange(2))]
    head = model.get_output_embeddings()
    if head is not None:
        outputs.append(head(torch.zeros(2, head.weight.shape[1])))
    return torch.cat(outputs, 1)


def trainable_rows(model: Any, numbers: list[int]) -> dict[str, list[int]]:
    """Return peft's `trainable_token_indices`. peft itself extends them to layers that are tied to the embedding."""
    embedding = model.get_input_embeddings()
    layers = token_layers(model).items()
    return {name: numbers for name, layer in layers if layer is embedding or layer.weight is not embedding.weight}
