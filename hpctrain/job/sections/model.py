"""Section [model]: the model."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from hpctrain.job.sections.section import FilePath, SectionWithOptions, Width, Words


def _odd(number: int) -> int:
    if number % 2 == 0:
        raise ValueError(f"{number} is even")
    return number


FactoryPath = Annotated[
    str,
    Field(pattern=r"^([A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*)?$"),
    Words('text of the form "package.module:function"'),
]
Odd = Annotated[int, Field(ge=1), AfterValidator(_odd), Words("an odd whole number, at least 1")]


class Model(SectionWithOptions):
    """The model."""

    kind: Literal["autoencoder", "cnn", "gan", "lstm", "mlp", "rnn", "transformer", "tree_lstm", "unet"] = Field(
        "cnn",
        description="built-in model; rnn, lstm and transformer (a small GPT) read text, and unet returns images",
    )
    factory: FactoryPath = Field(
        "", description="function that returns your own model, of torch or hpctrain.nn; replaces model.kind"
    )
    pretrained: FilePath = Field(
        "", description="task.kind: a model of transformers, by its name on the hub or its folder"
    )
    revision: str = Field(
        "", description="branch, tag or commit of model.pretrained on the hub; a run keeps the commit it began with"
    )
    pretrained_key: FilePath = Field("", description="public key whose signature the folder model.pretrained must have")
    from_config: bool = Field(
        False, description="task.kind: take only the config and tokenizer of model.pretrained, with random weights"
    )
    added_tokens: list[str] = Field(
        [], description="task.kind: texts that each become one token, whose embedding is learned also with model.lora"
    )
    lora: dict[str, Any] = Field(
        {}, description='task.kind: train only adapters, {r = 8, targets = ["q_proj"], alpha = 8, dropout = 0.0}'
    )
    freeze_backbone: bool = Field(
        False, description="task.kind with classes: train only the head; BatchNorm keeps its statistics"
    )
    sync_batch_norm: bool = Field(
        False, description="image_classification: BatchNorm uses the samples of all ranks, as one process would"
    )
    options: dict[str, Any] = Field(
        {}, description="keyword arguments for model.factory, or changes to the config of model.pretrained"
    )
    engine: Literal["torch", "numpy", "cupy"] = Field(
        "torch", description="library that computes forward and backward passes"
    )
    channels: list[Width] = Field(
        [16, 32], description="cnn: output channels of each convolution block; unet: of each level, from the top"
    )
    kernel_size: Odd = Field(3, description="cnn, unet: side of the convolution kernels")
    wrap: bool = Field(
        False, description="field_forecast: on a global grid, the unet joins the eastern and the western edge"
    )
    norm: Literal["none", "image"] = Field(
        "none",
        description="cnn, unet: image: normalise each image after each convolution to mean 0 and variance 1, "
        "then apply a learned scale and shift for each channel (GroupNorm with one group)",
    )
    hidden: list[Width] = Field(
        [64], description="widths of the hidden layers: fully connected ones; for rnn and lstm recurrent ones"
    )
    layers: int = Field(4, ge=1, description="transformer: number of blocks, each with attention and a perceptron")
    width: int = Field(128, ge=1, description="length of a token's vector; transformer: a multiple of model.heads")
    heads: int = Field(4, ge=1, description="transformer: attention heads")
    kv_heads: int = Field(
        0,
        ge=0,
        description="transformer: heads of keys and values, shared evenly by the attention heads (grouped-query "
        "attention; 1: multi-query attention); 0: one for each",
    )
    tied: bool = Field(
        False, description="transformer: the output layer uses the weights of the embedding, and has no bias"
    )
    dropout: float = Field(
        0.0, ge=0.0, lt=1.0, description="fraction of hidden activations dropped in training; not for unet"
    )
    noise: float = Field(
        0.0,
        ge=0.0,
        lt=1.0,
        description="autoencoder: fraction of the inputs that is masked, and that the model learns to restore",
    )
    experts: int = Field(1, ge=1, description="transformer: perceptrons in each block; each token uses one of them")
    capacity: float = Field(
        1.25,
        ge=1.0,
        description="experts: maximum number of tokens of a sample for one expert, relative to an even share",
    )
