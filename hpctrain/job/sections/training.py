"""Section [training]: how a model is trained."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import Field

from hpctrain.job.sections.section import FilePath, Section, Words


class LossFacts(NamedTuple):
    """What is known of a loss before a library is loaded. `nn/loss.py` and `nn/torch_loss.py` compute it.

    Attributes:
        targets: what it compares the outputs with.
        metrics: the names of its metrics, besides "loss".
    """

    targets: Literal["classes", "values", "inputs"]
    metrics: tuple[str, ...] = ()


LOSSES: Mapping[str, LossFacts] = {
    "adversarial": LossFacts("classes", ("accuracy", "classifier_accuracy", "generator_loss")),  # of model.kind=gan
    "binary_cross_entropy": LossFacts("values", ("accuracy",)),
    "cross_entropy": LossFacts("classes", ("accuracy",)),
    "mse": LossFacts("values"),
    "reconstruction": LossFacts("inputs", ("reconstruction_error",)),
}
"""All values of `training.loss` are here."""


class EarlyStopping(Section):
    """The table `training.early_stopping`."""

    metric: str = "loss"
    patience: int = Field(5, ge=1)
    min_delta: float = Field(0.0, ge=0.0)
    mode: Literal["auto", "min", "max"] = "auto"


class Training(Section):
    """How the model is trained."""

    epochs: int = Field(10, ge=1, description="passes over the training data")
    max_steps: int = Field(0, ge=0, description="stop after this many steps; 0: after training.epochs")
    batch_size: int = Field(64, ge=1, description="samples in one step, over all ranks")
    batch_per_rank: int = Field(0, ge=0, description="samples in one step for each rank; replaces batch_size if not 0")
    accumulate: int = Field(
        1, ge=1, description="number of micro-batches into which a rank divides its part of a batch"
    )
    micro_batch_tokens: int = Field(
        0,
        ge=0,
        description="task.kind with texts: a rank makes as many micro-batches as keep each within this many tokens, "
        "including padding; 0: no limit",
    )
    rollout: int = Field(
        1,
        ge=1,
        le=10_000,
        description="field_forecast: the steps of a forecast through which the loss goes; it may change at a resume",
    )
    dtype: Literal["float32", "float64"] = Field("float32", description="type of weights, gradients and inputs")
    loss: Literal["auto", "cross_entropy", "binary_cross_entropy", "mse", "reconstruction"] = Field(
        "auto",
        description="cross_entropy for classes, binary_cross_entropy for one or several labels that are 0 or 1, mse "
        "for values, reconstruction for the inputs themselves; auto: integers and words are classes, real numbers "
        "are values, and an autoencoder reconstructs",
    )
    label_smoothing: float = Field(
        0.0,
        ge=0.0,
        lt=1.0,
        description="cross_entropy: fraction of each target that is distributed evenly over all classes, also in "
        "the reported loss",
    )
    class_weights: list[Annotated[float, Field(ge=0.0)]] = Field(
        [],
        description="cross_entropy: how much each class counts, in the order of the sorted labels (task.kind: "
        "as the job lists them); "
        "binary_cross_entropy: for each label, how much a 1 counts against a 0",
    )
    clip_norm: float = Field(0.0, ge=0.0, description="largest global norm of the gradient; 0: no clipping")
    precision: Literal["full", "bf16_mixed", "fp16_mixed"] = Field(
        "full",
        description="full: everything in training.dtype; mixed (torch): forward and backward passes in 16 bits, "
        "and 32-bit weights in the optimizer (fp16 with loss scaling)",
    )
    tf32: Annotated[bool | Literal["auto"], Words('true, false or "auto"')] = Field(
        "auto",
        description="on GPUs: multiply float32 with 10 bits of mantissa, which is faster; auto: as torch or CuPy is "
        "set, by default only in torch's convolutions and recurrent layers",
    )
    deterministic: bool = Field(
        False, description="on GPUs: use only kernels that give the same bits in every run, which may be slower"
    )
    dropout_masks: Literal["auto", "by_sample"] = Field(
        "auto",
        description="by_sample: the same on every mesh and device; auto: on GPUs, torch's faster masks, which depend "
        "on the mesh, unless the job is reproducible or has differential privacy",
    )
    checkpoint_activations: bool = Field(
        False, description="torch: store only the inputs of each block, and recompute the rest in the backward pass"
    )
    channels_last: bool = Field(
        True,
        description="torch on CPUs: let 2-D convolutions use this memory format, where it is faster and changes only "
        "the rounding",
    )
    levers: list[Literal["unpadded", "labelled", "chunked", "balanced"]] = Field(
        ["unpadded", "labelled", "chunked", "balanced"],
        description="causal_lm: ways to save work, each of which is used if the model keeps its loss: no padding, "
        "logits only for learned tokens, those in chunks, and equal work for the ranks",
    )
    compile: bool = Field(False, description="torch: apply torch.compile to each block; the first steps are slow")
    reproducible: bool = Field(
        False,
        description="bitwise identical results at any world size: the batch is cut into training.micro_batches "
        "parts, whose gradients are summed in a fixed order. Takes more time",
    )
    micro_batches: int = Field(8, ge=1, description="reproducible: parts of a global batch; additional ranks are idle")
    on_nan: Literal["stop", "skip"] = Field(
        "stop", description="if a loss or gradient is NaN or infinite: end the job, or skip the step"
    )
    evaluate_every: int = Field(1, ge=0, description="epochs between evaluations on the test data; 0: only at the end")
    evaluate_every_steps: int = Field(
        0, ge=0, description="steps between evaluations; replaces training.evaluate_every if not 0"
    )
    evaluate_at_start: bool = Field(False, description="also evaluate before the first step, to see what tuning gains")
    metrics: list[Literal["auroc", "average_precision", "f1", "iou", "mae", "precision", "r2", "recall"]] = Field(
        [],
        description="further metrics of each evaluation: of the positive one of two classes, else macro averages",
    )
    positive_class: str = Field("", description="the name of the positive one of two classes; default: the second")
    ignored_label: int = Field(
        -1,
        ge=-1,
        le=2**31,
        description="a target that training.metrics leave out, such as that of unlabelled pixels; negative ones always "
        "are, and so is 255 if there is no such class",
    )
    early_stopping: Annotated[dict[str, Any], Words('a table, e.g. {metric = "loss", patience = 5}')] = Field(
        {},
        description="end the run when a metric has not improved by more than min_delta (0) in patience (5) "
        'evaluations in a row; mode: "min" or "max", if the name does not say which is better',
    )
    ema: float = Field(
        0.0,
        ge=0.0,
        lt=1.0,
        description="decay of a moving average of the weights, e.g. 0.999, which evaluations, load_model and exports "
        "use; 0: none",
    )
    initial_weights: FilePath = Field(
        "", description="start from the weights of this run directory, checkpoint or .safetensors file"
    )
    initial_weights_key: FilePath = Field("", description="public key whose signature initial_weights must have")
    new_weights: list[str] = Field(
        [], description='initial_weights: patterns of names that are not taken from there, e.g. ["head.*"]'
    )
