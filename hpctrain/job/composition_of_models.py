"""Rules for models whose stages, layers, images or experts are divided among ranks.

`composition.py` has all other rules.
"""

from __future__ import annotations

from collections.abc import Callable

from hpctrain.job.problem import Rule
from hpctrain.job.settings import Job, Parallel


def _has_stages(job: Job) -> bool:
    return job.parallel.pipeline != 1


def _splits_layers(job: Job) -> bool:
    return job.parallel.tensor != 1


def _not_for_a_gan(key: str, asked: Callable[[Job], bool]) -> Rule:
    """A setting that applies to single layers."""
    return Rule(
        (key, "model.kind"),
        lambda job: job.draws and asked(job),
        f"the three models of a gan are computed as one layer: omit {key}",
    )


def _has_experts(job: Job) -> bool:
    return job.model.experts > 1 and not job.model.factory


def _without_stages(key: str, advice: str) -> Rule:
    """A setting of pipelines that would have no effect."""
    return Rule(
        (f"parallel.{key}", "parallel.pipeline"),
        lambda job: not _has_stages(job) and getattr(job.parallel, key) != Parallel.model_fields[key].get_default(),
        f"the model is not cut: {advice}, or parallel.pipeline=2 or more",
    )


def _splits_experts(job: Job) -> bool:
    return job.parallel.experts != 1


def _splits_samples(job: Job) -> bool:
    return job.parallel.domain != 1


RULES_OF_MODELS = (
    _without_stages("micro_batches", "use training.accumulate"),
    *(_without_stages(key, f"omit parallel.{key}") for key in ("schedule", "chunks", "cut")),
    Rule(
        ("parallel.pipeline", "training.accumulate"),
        lambda job: _has_stages(job) and job.training.accumulate > 1,
        "a pipeline already divides the batch into micro-batches: use parallel.micro_batches",
    ),
    Rule(
        ("parallel.micro_batches", "training.reproducible"),
        lambda job: job.training.reproducible and job.parallel.micro_batches > 0,
        "reproducible results need a fixed number of micro-batches: omit parallel.micro_batches, and set "
        "training.micro_batches",
    ),
    Rule(
        ("parallel.schedule", "training.reproducible"),
        lambda job: job.training.reproducible and job.parallel.schedule in ("interleaved_1f1b", "zb_v"),
        "reproducible sums need a single part of the model on each stage: use parallel.schedule=1f1b",
    ),
    Rule(
        ("parallel.tensor", "training.reproducible"),
        lambda job: _splits_layers(job) and job.training.reproducible,
        "the rounding of activations would depend on the number of ranks: use parallel.tensor=1",
    ),
    Rule(
        ("data.partition", "model.kind", "parallel.tensor"),
        lambda job: job.data.partition == "feature" and (job.model.kind != "mlp" or not _splits_layers(job)),
        "data.partition=feature distributes the inputs of an mlp whose layers several ranks compute: use "
        "model.kind=mlp with parallel.tensor=2 or more, or data.partition=auto",
    ),
    Rule(
        ("parallel.tensor_communication", "parallel.tensor", "parallel.sequence_parallel"),
        lambda job: (
            job.parallel.tensor_communication == "central"
            and (job.parallel.sequence_parallel or not _splits_layers(job))
        ),
        "central communication needs several ranks for each layer: use parallel.tensor=2 or more, and no "
        "sequence_parallel",
    ),
    Rule(
        ("parallel.sequence_parallel", "model.factory"),
        lambda job: job.parallel.sequence_parallel and job.has_own_model,
        "this only works with built-in models: use parallel.sequence_parallel=false",
    ),
    Rule(
        ("parallel.sequence_parallel", "parallel.tensor"),
        lambda job: job.parallel.sequence_parallel and not _splits_layers(job),
        "positions are divided among the ranks of parallel.tensor: use parallel.tensor=2 or more",
    ),
    Rule(
        ("parallel.split_block_inputs", "parallel.tensor"),
        lambda job: job.parallel.split_block_inputs and not _splits_layers(job),
        "inputs are divided among the ranks of parallel.tensor: use parallel.tensor=2 or more",
    ),
    Rule(
        ("parallel.split_block_inputs", "training.checkpoint_activations"),
        lambda job: job.parallel.split_block_inputs and not job.training.checkpoint_activations,
        "this divides the inputs that activation checkpointing stores: use training.checkpoint_activations=true",
    ),
    Rule(
        ("parallel.split_block_inputs", "parallel.sequence_parallel"),
        lambda job: job.parallel.split_block_inputs and job.parallel.sequence_parallel,
        "each rank already stores only its own positions: omit parallel.split_block_inputs",
    ),
    Rule(
        ("parallel.split_block_inputs", "training.compile"),
        lambda job: job.parallel.split_block_inputs and job.training.compile,
        "a compiled block stores its whole inputs: omit one of them",
    ),
    Rule(
        ("parallel.pipeline", "parallel.tensor", "task.kind"),
        lambda job: job.task.forecasts_fields and (_has_stages(job) or _splits_layers(job)),
        "a roll-out is divided by rows, and not by layers: use parallel.domain or parallel.shard",
    ),
    _not_for_a_gan("parallel.pipeline", _has_stages),
    _not_for_a_gan("parallel.tensor", _splits_layers),
    _not_for_a_gan("parallel.domain", _splits_samples),
    _not_for_a_gan("parallel.shard", lambda job: job.parallel.shard == "parameters"),
    _not_for_a_gan("training.precision", lambda job: job.training.precision != "full"),
    _not_for_a_gan("training.checkpoint_activations", lambda job: job.training.checkpoint_activations),
    Rule(
        ("training.compile", "parallel.domain", "parallel.experts"),
        lambda job: job.training.compile and (_splits_samples(job) or _splits_experts(job)),
        "what these ranks exchange between layers cannot be compiled: use training.compile=false",
    ),
    Rule(
        ("parallel.domain", "parallel.pipeline", "model.kind"),
        lambda job: _splits_samples(job) and _has_stages(job) and job.model.kind == "cnn" and not job.has_own_model,
        "after the convolutions of a cnn ranks compute different samples, which pipeline stages do not "
        "support: use parallel.pipeline=1, or parallel.domain=1",
    ),
    Rule(
        ("parallel.domain", "parallel.sequence_parallel"),
        lambda job: _splits_samples(job) and job.parallel.sequence_parallel,
        "both divide the positions of sequences: omit parallel.sequence_parallel, or use parallel.domain=1",
    ),
    Rule(
        ("parallel.domain", "training.loss"),
        lambda job: _splits_samples(job) and job.reconstructs and job.model.kind == "unet",
        "this loss needs complete images, which no rank has: use training.loss=mse, or parallel.domain=1",
    ),
    Rule(
        ("parallel.domain", "training.loss"),
        lambda job: _splits_samples(job) and job.has_own_loss,
        "your own loss needs whole samples, but a rank has only a part of each: use a built-in loss, or "
        "parallel.domain=1",
    ),
    Rule(
        ("parallel.domain", "training.reproducible"),
        lambda job: _splits_samples(job) and job.training.reproducible,
        "the rounding of gradients would depend on how images are divided: use parallel.domain=1",
    ),
    Rule(
        ("model.experts", "parallel.pipeline"),
        lambda job: _has_experts(job) and _has_stages(job),
        "the loss includes the balance of experts, but only the last stage computes it: use "
        "parallel.pipeline=1, or model.experts=1",
    ),
    Rule(
        ("model.experts", "parallel.tensor"),
        lambda job: _has_experts(job) and _splits_layers(job),
        "experts are not divided, but distributed as a whole: use parallel.experts instead of "
        "parallel.tensor, or model.experts=1",
    ),
    Rule(
        ("model.experts", "parallel.domain"),
        lambda job: _has_experts(job) and _splits_samples(job),
        "experts need all positions of a sequence: use parallel.domain=1, or model.experts=1",
    ),
    Rule(
        ("parallel.experts", "model.experts"),
        lambda job: _splits_experts(job) and not _has_experts(job),
        "this needs a built-in transformer with several experts: use model.experts=2 or more, or parallel.experts=1",
    ),
    Rule(
        ("parallel.experts", "training.reproducible"),
        lambda job: _splits_experts(job) and job.training.reproducible,
        "the rounding of gradients would depend on the number of ranks: use parallel.experts=1",
    ),
    Rule(
        ("parallel.experts", "parallel.balance"),
        lambda job: _splits_experts(job) and job.parallel.balance == "measured",
        "ranks wait for each other in each layer, so their speeds cannot be measured: use parallel.balance=equal",
    ),
    Rule(
        ("model.experts", "training.precision"),
        lambda job: _has_experts(job) and job.training.precision != "full",
        "with 16-bit scores tokens would use other experts: use training.precision=full, or model.experts=1",
    ),
)


def _needs_torch_in_a_loop(key: str, asked: Callable[[Job], bool], advice: str) -> Rule:
    return Rule(
        (key,),
        lambda job: job.model.engine != "torch" and asked(job),
        f"in your own loop this only supports torch modules, not layers of hpctrain.nn: {advice}",
    )


RULES_OF_LOOPS = (
    Rule(
        ("parallel.experts",),
        _splits_experts,
        "experts can only be distributed for built-in models, with `python -m hpctrain.train`: omit experts=...",
    ),
    Rule(
        ("parallel.sequence_parallel",),
        lambda job: job.parallel.sequence_parallel,
        "this only works with built-in models and `python -m hpctrain.train`: omit sequence_parallel=...",
    ),
    Rule(
        ("parallel.split_block_inputs",),
        lambda job: job.parallel.split_block_inputs,
        "this needs training.checkpoint_activations, which only jobs and tasks have: omit split_block_inputs=...",
    ),
    Rule(
        ("parallel.balance",),
        lambda job: job.parallel.balance != "equal",
        "in your own loop you choose the samples of each rank: omit balance=...",
    ),
    Rule(
        ("training.accumulate",),
        lambda job: _has_stages(job) and job.training.accumulate > 1,
        "with pipeline stages, forward_backward() gets all samples of a step at once, and divides them: use "
        "micro_batches=... instead",
    ),
    Rule(
        ("parallel.pipeline", "parallel.tensor"),
        lambda job: job.model.engine != "torch" and _has_stages(job) and _splits_layers(job),
        "in your own loop, layers of hpctrain.nn support only one of them: use a job file with model.factory",
    ),
    _needs_torch_in_a_loop("parallel.domain", _splits_samples, "use pipeline=2 or more, or a built-in model"),
    _needs_torch_in_a_loop("parallel.shard", lambda job: job.parallel.shard == "parameters", 'use shard="gradients"'),
)
"""What a job can do, and a user's own loop cannot."""
