"""The decoder-only transformer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.nn.layer_interface import Layer, Layers

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def transformer(
    layers: Layers[Layer], settings: job.Model, input_shape: tuple[int, ...], num_outputs: int
) -> list[Layer]:
    """A small GPT-2: Radford et al. 2019, "Language models are unsupervised multitask learners".

    Maps tokens (n, context) from 0 to `num_outputs` - 1 to scores of the next token at each position, (n, context,
    num_outputs). It adds the vectors of tokens and positions; each of `layers` blocks adds causal attention, then a
    perceptron of 4 times the width, both after a layer norm; at the end are a last norm and a head. The head has its
    own weights and bias; if `tied`, it uses the token vectors as weights and has no bias, as in GPT-2 (Press and Wolf
    2017, "Using the output embedding to improve language models").

    With several `experts` each token is computed by one of several perceptrons (see `hpctrain.nn.experts`); with fewer
    `kv_heads` several heads share keys and values (`hpctrain.nn.attention`). Dropout is applied to the sum of the
    vectors and to the output of each branch, not to attention weights. All layers are in one flat list, so the model
    can be cut anywhere.

    Raises ModelError for samples that are not rows of tokens, and if the width is not divisible by the number of heads.
    """
    if len(input_shape) != 1:
        raise ModelError(
            f"the transformer needs sequences of tokens, but a sample of this data has shape {input_shape}: "
            'omit data.shape, and set data.source to "text" or "stdlib"'
        )
    if settings.width % settings.heads:
        raise ModelError(f"model.heads is {settings.heads}, but must divide model.width, {settings.width}")
    context, width, heads, kv_heads = input_shape[0], settings.width, settings.heads, settings.kv_heads
    kv_heads = kv_heads or heads
    if heads % kv_heads:
        raise ModelError(f"model.kv_heads is {kv_heads}, but must divide model.heads, {heads}")
    embedding = layers.embedding(num_outputs, width)
    network = [
        embedding,
        layers.positions(context, width),
        layers.dropout(settings.dropout, "dropout0"),
    ]
    for block in range(settings.layers):
        attention = {
            "norm": layers.layer_norm(width),
            "qkv": layers.query_key_value(width, heads, kv_heads),
            "attention": layers.causal_attention(heads, kv_heads),
            "projection": layers.linear(width, width),
            "dropout": layers.dropout(settings.dropout, f"dropout{2 * block + 1}"),
        }
        perceptron = {
            "norm": layers.layer_norm(width),
            **_perceptron(layers, settings),
            "dropout": layers.dropout(settings.dropout, f"dropout{2 * block + 2}"),
        }
        network += [layers.residual(attention), layers.residual(perceptron)]
    head = layers.tied_linear(embedding) if settings.tied else layers.linear(width, num_outputs)
    return [*network, layers.layer_norm(width), head]


def _perceptron(layers: Layers[Layer], settings: job.Model) -> dict[str, Layer]:
    """One perceptron for all tokens, or one of several for each."""
    width = settings.width
    if settings.experts > 1:
        return {"experts": layers.experts(width, settings.experts, settings.capacity)}
    return {
        "expansion": layers.linear(width, 4 * width),
        "gelu": layers.gelu(),
        "projection": layers.linear(4 * width, width),
    }
