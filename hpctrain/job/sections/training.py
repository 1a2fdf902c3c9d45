"""Section [training]: how a model is trained."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import Field

from hpctrain.job.limits import ANY, MICRO_BATCHES
from hpctrain.job.sections.conditions import (
    TEXT_TASKS,
)
from hpctrain.job.sections.facts import SAFE, Effect, SafeValues, Trait, setting
from hpctrain.job.sections.section import FilePath, Section, Words, built_in_or_own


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
"""The built-in losses."""

_LOSS_NAMES = ("auto", "cross_entropy", "binary_cross_entropy", "mse", "reconstruction")
_LOSS_PATTERN, _LOSS_WORDS = built_in_or_own(_LOSS_NAMES, "module:function")


class EarlyStopping(Section):
    """The table `training.early_stopping`."""

    metric: str = "loss"
    patience: int = Field(5, ge=1)
    min_delta: float = Field(0.0, ge=0.0)
    mode: Literal["auto", "min", "max"] = "auto"


class Training(Section):
    """How the model is trained."""

    epochs: int = setting(
        10, ge=1, description="passes over the training data", effect=Effect.TRAINING, privacy=SAFE, limit=ANY
    )
    max_steps: int = setting(
        0,
        ge=0,
        description="stop after this many steps; 0: after training.epochs",
        effect=Effect.TRAINING,
        privacy=SAFE,
        replaces="training.epochs",
        limit=ANY,
        traits=Trait.SCRIPTS,
    )
    batch_size: int = setting(
        64, ge=1, description="samples in one step, over all ranks", effect=Effect.TRAINING, privacy=SAFE, limit=ANY
    )
    batch_per_rank: int = setting(
        0,
        ge=0,
        description="samples in one step for each rank; replaces batch_size if not 0",
        effect=Effect.TRAINING,
        privacy=SAFE,
        replaces="training.batch_size",
        limit=ANY,
    )
    accumulate: int = setting(
        1,
        ge=1,
        description="number of micro-batches into which a rank divides its part of a batch",
        effect=Effect.TRAINING,
        privacy=SAFE,
        limit=MICRO_BATCHES,
    )
    micro_batch_tokens: int = setting(
        0,
        ge=0,
        description="task.kind with texts: a rank makes as many micro-batches as keep each within this many tokens, "
        "including padding; 0: no limit",
        effect=Effect.TRAINING,
        privacy=SafeValues(
            (0,), "the number of passes would reveal the lengths of the samples; use training.accumulate"
        ),
        used_with={"task.kind": TEXT_TASKS},
        limit=ANY,
    )
    rollout: int = setting(
        1,
        ge=1,
        le=10_000,
        description="field_forecast: the steps of a forecast through which the loss goes; it may change at a resume",
        effect=Effect.LOSS,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
    )
    dtype: Literal["float32", "float64"] = setting(
        "float32", description="type of weights, gradients and inputs", effect=Effect.MODEL, privacy=SAFE
    )
    loss: Annotated[str, _LOSS_PATTERN, _LOSS_WORDS] = setting(
        "auto",
        description="cross_entropy for classes, binary_cross_entropy for one or several labels that are 0 or 1, mse "
        "for values, reconstruction for the inputs themselves, or your own function; auto: integers and words are "
        "classes, real numbers are values, and an autoencoder reconstructs",
        effect=Effect.LOSS,
        privacy=SafeValues(
            _LOSS_NAMES, "your own loss could mix the samples of a pass; use a built-in loss, or a task"
        ),
        traits=Trait.TUNING,
    )
    loss_targets: Literal["auto", "classes", "values"] = setting(
        "auto",
        description="what your own training.loss gets as targets; auto: integers and words are classes, real numbers "
        "are values",
        effect=Effect.LOSS,
        privacy=SAFE,
    )
    label_smoothing: float = setting(
        0.0,
        ge=0.0,
        lt=1.0,
        description="cross_entropy: fraction of each target that is distributed evenly over all classes, also in "
        "the reported loss",
        effect=Effect.LOSS,
        privacy=SAFE,
        used_with={"training.loss": ("auto", "cross_entropy")},
    )
    class_weights: list[Annotated[float, Field(ge=0.0)]] = setting(
        [],
        description="cross_entropy: how much each class counts, in the order of the sorted labels (task.kind: "
        "as the job lists them); "
        "binary_cross_entropy: for each label, how much a 1 counts against a 0",
        effect=Effect.LOSS,
        privacy=SAFE,
        used_with={"training.loss": ("auto", "cross_entropy", "binary_cross_entropy")},
        limit=1e30,
        max_entries=10**6,
        traits=Trait.TUNING,
    )
    clip_norm: float = setting(
        0.0,
        ge=0.0,
        description="largest global norm of the gradient; 0: no clipping",
        effect=Effect.TRAINING,
        privacy=SAFE,
        limit=inf,
    )
    precision: Literal["full", "bf16_mixed", "fp16_mixed"] = setting(
        "full",
        description="full: everything in training.dtype; mixed (torch): forward and backward passes in 16 bits, "
        "and 32-bit weights in the optimizer (fp16 with loss scaling)",
        effect=Effect.MODEL,
        privacy=SafeValues(
            ("full",),
            "the noise only protects the exact sum of all gradients, not one that is rounded to 16 bits; omit it",
        ),
        traits=Trait.CHANGEABLE | Trait.OTHER_OUTPUTS,
    )
    tf32: Annotated[bool | Literal["auto"], Words('true, false or "auto"')] = setting(
        "auto",
        description="on GPUs: multiply float32 with 10 bits of mantissa, which is faster; auto: as torch or CuPy is "
        "set, by default only in torch's convolutions and recurrent layers",
        effect=Effect.TRAINING,
        privacy=SafeValues(("auto", False), "rounded norms would not bound the gradient of a sample; omit it"),
        used_with={"model.engine": ("torch", "cupy"), "run.device": ("auto", "cuda"), "training.dtype": ("float32",)},
    )
    deterministic: bool = setting(
        False,
        description="on GPUs: use only kernels that give the same bits in every run, which may be slower",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"model.engine": ("torch", "cupy")},
    )
    cuda_graph: Annotated[bool | Literal["auto"], Words('true, false or "auto"')] = setting(
        "auto",
        description="on GPUs: replay each step from a CUDA graph; no real GPU has confirmed that yet, so auto replays "
        "nothing, and true is refused",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    dropout_masks: Literal["auto", "by_sample"] = setting(
        "auto",
        description="by_sample: the same on every mesh and device; auto: on GPUs, torch's faster masks, which depend "
        "on the mesh, unless the job is reproducible or has differential privacy",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    checkpoint_activations: bool = setting(
        False,
        description="torch: store only the inputs of each block, and recompute the rest in the backward pass",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    channels_last: bool = setting(
        True,
        description="torch: let 2-D convolutions use this memory format, where it is faster and changes only the "
        "rounding",
        effect=Effect.TRAINING,
        privacy=SAFE,
        traits=Trait.RECORDED,
    )
    levers: list[Literal["unpadded", "labelled", "chunked", "balanced"]] = setting(
        ["unpadded", "labelled", "chunked", "balanced"],
        description="causal_lm: ways to save work, each of which is used if the model keeps its loss: no padding, "
        "logits only for learned tokens, those in chunks, and equal work for the ranks",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"task.kind": ("causal_lm",)},
        max_entries=100,
    )
    compile: bool = setting(
        False,
        description="torch: apply torch.compile to each block; the first steps are slow",
        effect=Effect.TRAINING,
        privacy=SafeValues((False,), "clipping needs the inputs of each layer; omit it"),
        traits=Trait.CHANGEABLE | Trait.SAME_PREDICTIONS,
    )
    reproducible: bool = setting(
        False,
        description="bitwise identical results at any world size: the batch is cut into training.micro_batches "
        "parts, whose gradients are summed in a fixed order. Takes more time",
        effect=Effect.TRAINING,
        privacy=SafeValues((False,), "samples and noise are secret; tests have privacy.test_key"),
        traits=Trait.JOINING,
    )
    micro_batches: int = setting(
        8,
        ge=1,
        description="reproducible: parts of a global batch; additional ranks are idle",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"training.reproducible": (True,)},
        limit=MICRO_BATCHES,
    )
    on_nan: Literal["stop", "skip"] = setting(
        "stop",
        description="if a loss or gradient is NaN or infinite: end the job, or skip the step",
        effect=Effect.TRAINING,
        privacy=SafeValues(("stop",), "skipped steps would reveal when a sample is drawn; omit it"),
    )
    evaluate_every: int = setting(
        1,
        ge=0,
        description="epochs between evaluations on the test data; 0: only at the end",
        effect=Effect.TRAINING,
        privacy=SAFE,
        limit=ANY,
    )
    evaluate_every_steps: int = setting(
        0,
        ge=0,
        description="steps between evaluations; replaces training.evaluate_every if not 0",
        effect=Effect.TRAINING,
        privacy=SAFE,
        replaces="training.evaluate_every",
        limit=ANY,
    )
    evaluate_at_start: bool = setting(
        False,
        description="also evaluate before the first step, to see what tuning gains",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    metrics: list[Literal["auroc", "average_precision", "f1", "iou", "mae", "precision", "r2", "recall"]] = setting(
        [],
        description="further metrics of each evaluation: of the positive one of two classes, else macro averages",
        effect=Effect.METRICS,
        privacy=SAFE,
        max_entries=100,
        traits=Trait.CHANGEABLE,
    )
    positive_class: str = setting(
        "",
        description="the name of the positive one of two classes; not needed for pairs such as 0 and 1, or no and yes",
        effect=Effect.METRICS,
        privacy=SAFE,
        traits=Trait.CHANGEABLE,
    )
    ignored_label: int = setting(
        -1,
        ge=-1,
        le=2**31,
        description="a target that training.metrics leave out, such as that of unlabelled pixels; negative ones always "
        "are, and so is 255 if there is no such class",
        effect=Effect.METRICS,
        privacy=SAFE,
        traits=Trait.CHANGEABLE,
    )
    early_stopping: Annotated[dict[str, Any], Words('a table, e.g. {metric = "loss", patience = 5}')] = setting(
        {},
        description="end the run when a metric has not improved by more than min_delta (0) in patience (5) "
        'evaluations in a row; mode: "min" or "max", if the name does not say which is better',
        effect=Effect.TRAINING,
        privacy=SAFE,
        max_entries=100,
    )
    ema: float = setting(
        0.0,
        ge=0.0,
        lt=1.0,
        description="decay of a moving average of the weights, e.g. 0.999, which evaluations, load_model and exports "
        "use; 0: none",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    initial_weights: FilePath = setting(
        "",
        description="start from the weights of this run directory, checkpoint or .safetensors file",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    initial_weights_key: FilePath = setting(
        "", description="public key whose signature initial_weights must have", effect=Effect.TRAINING, privacy=SAFE
    )
    new_weights: list[str] = setting(
        [],
        description='initial_weights: patterns of names that are not taken from there, e.g. ["head.*"]',
        effect=Effect.TRAINING,
        privacy=SAFE,
        max_entries=10_000,
    )
