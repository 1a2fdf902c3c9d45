"""The decoder-only transformer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.models.layers.activation import GeluSpec
from hpctrain.models.layers.attention import CausalAttentionSpec, QueryKeyValueSpec
from hpctrain.models.layers.branches import ResidualSpec
from hpctrain.models.layers.dropout import DropoutSpec
from hpctrain.models.layers.embedding import EmbeddingSpec, PositionsSpec, TiedLinearSpec
from hpctrain.models.layers.experts import ExpertsSpec
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.norm import LayerNormSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def transformer(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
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
    network = [
        EmbeddingSpec(num_outputs, width),
        PositionsSpec(context, width),
        DropoutSpec(settings.dropout, "dropout0"),
    ]
    for block in range(settings.layers):
        attention = {
            "norm": LayerNormSpec(width),
            "qkv": QueryKeyValueSpec(width, heads, kv_heads),
            "attention": CausalAttentionSpec(heads, kv_heads),
            "projection": LinearSpec(width, width),
            "dropout": DropoutSpec(settings.dropout, f"dropout{2 * block + 1}"),
        }
        perceptron = {
            "norm": LayerNormSpec(width),
            **_perceptron(settings),
            "dropout": DropoutSpec(settings.dropout, f"dropout{2 * block + 2}"),
        }
        network += [ResidualSpec(attention), ResidualSpec(perceptron)]
    head = TiedLinearSpec(width, num_outputs) if settings.tied else LinearSpec(width, num_outputs)
    return [*network, LayerNormSpec(width), head]


def _perceptron(settings: job.Model) -> dict[str, LayerSpec]:
    """One perceptron for all tokens, or one of several for each."""
    width = settings.width
    if settings.experts > 1:
        return {"experts": ExpertsSpec(width, settings.experts, settings.capacity)}
    return {
        "expansion": LinearSpec(width, 4 * width),
        "gelu": GeluSpec(),
        "projection": LinearSpec(4 * width, width),
    }
