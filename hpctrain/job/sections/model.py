"""Section [model]: the model."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from hpctrain.job.limits import LAYERS, WIDTH
from hpctrain.job.sections.conditions import (
    TEXT_TASKS,
    TOKENS,
    TUNING_TASKS,
    at_least,
    built_in,
)
from hpctrain.job.sections.facts import NOT_KNOWN_TO_BE_SAFE, SAFE, Effect, SafeValues, Trait, setting
from hpctrain.job.sections.section import CODE_PATH, FilePath, SectionWithOptions, Width, Words


def _odd(number: int) -> int:
    if number % 2 == 0:
        raise ValueError(f"{number} is even")
    return number


FactoryPath = Annotated[
    str,
    Field(pattern=f"^({CODE_PATH})?$"),
    Words('text of the form "package.module:function"'),
]
Odd = Annotated[int, Field(ge=1), AfterValidator(_odd), Words("an odd whole number, at least 1")]


class Model(SectionWithOptions):
    """The model."""

    kind: Literal["autoencoder", "cnn", "gan", "lstm", "mlp", "rnn", "transformer", "tree_lstm", "unet"] = setting(
        "cnn",
        description="built-in model; rnn, lstm and transformer (a small GPT) read text, and unet returns images",
        effect=Effect.MODEL,
        privacy=SafeValues(
            ("autoencoder", "cnn", "gan", "lstm", "mlp", "rnn", "transformer", "tree_lstm", "unet"),
            NOT_KNOWN_TO_BE_SAFE,
        ),
        traits=Trait.FIELDS,
    )
    factory: FactoryPath = setting(
        "",
        description="function that returns your own model, of torch or hpctrain.nn; replaces model.kind",
        effect=Effect.MODEL,
        privacy=SAFE,
        replaces="model.kind",
        traits=Trait.FIELDS | Trait.CHANGEABLE | Trait.OTHER_OUTPUTS,
    )
    pretrained: FilePath = setting(
        "",
        description="task.kind: a model of transformers, by its name on the hub or its folder",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": TUNING_TASKS},
        traits=Trait.PATH | Trait.CHANGEABLE | Trait.OTHER_OUTPUTS,
    )
    revision: str = setting(
        "",
        description="branch, tag or commit of model.pretrained on the hub; a run keeps the commit it began with",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": TUNING_TASKS},
    )
    pretrained_key: FilePath = setting(
        "",
        description="public key whose signature the folder model.pretrained must have",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": TUNING_TASKS},
        traits=Trait.PATH,
    )
    from_config: bool = setting(
        False,
        description="task.kind: take only the config and tokenizer of model.pretrained, with random weights",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": TUNING_TASKS},
    )
    added_tokens: list[str] = setting(
        [],
        description="task.kind: texts that each become one token, whose embedding is learned also with model.lora",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": TEXT_TASKS},
        max_entries=10_000,
    )
    lora: dict[str, Any] = setting(
        {},
        description='task.kind: train only adapters, {r = 8, targets = ["q_proj"], alpha = 8, dropout = 0.0}',
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": TUNING_TASKS},
        max_entries=4,
    )
    freeze_backbone: bool = setting(
        False,
        description="task.kind with classes: train only the head; BatchNorm keeps its statistics",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": ("text_classification", "token_classification", "image_classification")},
    )
    sync_batch_norm: Annotated[bool | Literal["auto"], Words('true, false or "auto"')] = setting(
        "auto",
        description="BatchNorm uses the samples of all replicas, as one process would; auto: if a rank has fewer than "
        "32 samples, or holds ranges or chunks of a file",
        effect=Effect.TRAINING,
        privacy=SafeValues(
            ("auto", False), "statistics of the samples would be used and stored without noise; omit it"
        ),
        traits=Trait.ANY_TASK,
    )
    options: dict[str, Any] = setting(
        {},
        description="keyword arguments for model.factory, or changes to the config of model.pretrained",
        effect=Effect.MODEL,
        privacy=SAFE,
        max_entries=10_000,
        traits=Trait.TUNING | Trait.FIELDS,
    )
    engine: Literal["torch", "numpy", "cupy"] = setting(
        "torch",
        description="library that computes forward and backward passes",
        effect=Effect.MODEL,
        privacy=SafeValues(("torch",), "Opacus needs model.engine=torch"),
        traits=Trait.CHANGEABLE | Trait.SAME_PREDICTIONS,
    )
    channels: list[Width] = setting(
        [16, 32],
        description="cnn: output channels of each convolution block; unet: of each level, from the top",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("cnn", "unet"),
        limit=WIDTH,
        max_entries=LAYERS,
        traits=Trait.FIELDS | Trait.SIZE,
    )
    kernel_size: Odd = setting(
        3,
        description="cnn, unet: side of the convolution kernels",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("cnn", "unet"),
        limit=9999,
        traits=Trait.FIELDS | Trait.SIZE,
    )
    wrap: bool = setting(
        False,
        description="field_forecast: on a global grid, the unet joins the eastern and the western edge; that task "
        "makes true the default",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
    )
    norm: Literal["none", "image"] = setting(
        "none",
        description="cnn, unet: image: normalise each image after each convolution to mean 0 and variance 1, "
        "then apply a learned scale and shift for each channel (GroupNorm with one group)",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("cnn", "unet"),
        traits=Trait.FIELDS,
    )
    hidden: list[Width] = setting(
        [64],
        description="widths of the hidden layers: fully connected ones; for rnn and lstm recurrent ones",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("mlp", "cnn", "rnn", "lstm", "tree_lstm", "autoencoder", "gan"),
        limit=WIDTH,
        max_entries=LAYERS,
        traits=Trait.SIZE,
    )
    layers: int = setting(
        4,
        ge=1,
        description="transformer: number of blocks, each with attention and a perceptron",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("transformer"),
        limit=LAYERS,
        traits=Trait.SIZE,
    )
    width: int = setting(
        128,
        ge=1,
        description="length of a token's vector; transformer: a multiple of model.heads",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={**built_in("transformer", "lstm", "rnn", "tree_lstm"), "data.source": TOKENS},
        limit=WIDTH,
        traits=Trait.SIZE,
    )
    heads: int = setting(
        4,
        ge=1,
        description="transformer: attention heads",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("transformer"),
        limit=10**6,
    )
    kv_heads: int = setting(
        0,
        ge=0,
        description="transformer: heads of keys and values, shared evenly by the attention heads (grouped-query "
        "attention; 1: multi-query attention); 0: one for each",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("transformer"),
        limit=10**6,
    )
    tied: bool = setting(
        False,
        description="transformer: the output layer uses the weights of the embedding, and has no bias",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("transformer"),
    )
    dropout: float = setting(
        0.0,
        ge=0.0,
        lt=1.0,
        description="fraction of hidden activations dropped in training; not for unet",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("mlp", "cnn", "rnn", "lstm", "transformer", "tree_lstm", "autoencoder", "gan"),
    )
    noise: float = setting(
        0.0,
        ge=0.0,
        lt=1.0,
        description="autoencoder: fraction of the inputs that is masked, and that the model learns to restore",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with=built_in("autoencoder"),
    )
    experts: int = setting(
        1,
        ge=1,
        description="transformer: perceptrons in each block; each token uses one of them",
        effect=Effect.MODEL,
        privacy=SafeValues((1,), "the samples of a batch compete for experts; omit it"),
        used_with=built_in("transformer"),
        limit=10**7,
        traits=Trait.SIZE,
    )
    capacity: float = setting(
        1.25,
        ge=1.0,
        description="experts: maximum number of tokens of a sample for one expert, relative to an even share",
        effect=Effect.MODEL,
        privacy=SAFE,
        used_with={**built_in("transformer"), "model.experts": at_least(2)},
        limit=1e100,
    )
