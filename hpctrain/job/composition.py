"""Which settings can be combined, and why others cannot.

`strategies.py` has the rules of each strategy, and `composition_of_models.py` those of models that are divided among
ranks. docs/reference/combinations.md is generated from all of them, and a test tries every cell of it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from hpctrain.job.composition_of_models import RULES_OF_LOOPS, RULES_OF_MODELS
from hpctrain.job.problem import Problem, Rule
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.job.unused import unused, value_in_words

RULES: tuple[Rule, ...] = (
    *RULES_OF_MODELS,
    Rule(
        ("parallel.shard", "parallel.gradient_sync"),
        lambda job: job.parallel.shard != "none" and job.parallel.gradient_sync != "auto",
        "parallel.shard already determines how gradients are combined: omit parallel.gradient_sync",
    ),
    Rule(
        ("parallel.compression", "parallel.gradient_sync"),
        lambda job: job.parallel.compression != "none" and job.parallel.gradient_sync == "node_shared",
        "ranks that share memory do not send gradients: omit parallel.gradient_sync; then the ranks of each node share "
        "memory if there are several nodes, and compress what they send to the others",
    ),
    Rule(
        ("parallel.compression", "parallel.shard"),
        lambda job: job.parallel.compression != "none" and job.parallel.shard in ("gradients", "parameters"),
        "compression stores an error for each complete gradient, which shard=gradients and parameters do "
        "not store: use parallel.shard=optimizer",
    ),
    Rule(
        ("parallel.dedicated_servers", "data.partition"),
        lambda job: job.parallel.dedicated_servers and job.data.partition in ("range", "random", "hash"),
        "dedicated servers would hold samples that are never used: use data.partition=batch",
    ),
    Rule(
        ("parallel.overlap", "parallel.gossip"),
        lambda job: job.parallel.overlap and job.parallel.gossip != "d_psgd",
        "gradient_tracking and push_sum need the results of the current step: use parallel.gossip=d_psgd, "
        "or no overlap",
    ),
    Rule(
        ("parallel.compression", "parallel.gossip"),
        lambda job: job.parallel.compression != "none" and job.parallel.gossip != "d_psgd",
        "compressed gossip (CHOCO) only mixes weights: use parallel.gossip=d_psgd",
    ),
    Rule(
        ("parallel.compression", "parallel.elasticity"),
        lambda job: job.parallel.compression != "none" and job.parallel.elasticity > 0,
        "elastic averaging sends weights, but compression only works for changes of weights: use elasticity=0",
    ),
    Rule(
        ("parallel.elasticity", "parallel.overlap"),
        lambda job: job.parallel.elasticity > 0 and job.parallel.overlap,
        "elastic averaging must update a rank and the centre at the same time: use no overlap",
    ),
    Rule(
        ("training.reproducible", "parallel.gradient_sync"),
        lambda job: job.training.reproducible and job.parallel.gradient_sync != "auto",
        "reproducible sums use their own algorithm: omit parallel.gradient_sync",
    ),
    Rule(
        ("training.reproducible", "parallel.shard"),
        lambda job: job.training.reproducible and job.parallel.shard != "none",
        "with reproducible sums every rank needs complete gradients: use parallel.shard=none",
    ),
    Rule(
        ("training.reproducible", "parallel.compression"),
        lambda job: job.training.reproducible and job.parallel.compression != "none",
        "compression errors depend on which rank has which sample: use parallel.compression=none",
    ),
    Rule(
        ("training.reproducible", "training.accumulate"),
        lambda job: job.training.reproducible and job.training.accumulate > 1,
        "reproducible training already divides the batch, into training.micro_batches: omit training.accumulate",
    ),
    Rule(
        ("training.reproducible", "training.micro_batch_tokens"),
        lambda job: job.training.reproducible and job.training.micro_batch_tokens > 0,
        "micro-batches must be the same at any world size: use training.micro_batches",
    ),
    Rule(
        ("parallel.strategy", "training.micro_batch_tokens"),
        lambda job: job.parallel.strategy == "auto" and job.training.micro_batch_tokens > 0,
        "strategies are timed with a fixed number of micro-batches: name one, or use training.accumulate",
    ),
    Rule(
        ("run.forecast", "training.micro_batch_tokens"),
        lambda job: job.run.forecast and job.training.micro_batch_tokens > 0,
        "a forecast needs a fixed number of micro-batches: omit it, or use training.accumulate",
    ),
    Rule(
        ("training.reproducible", "training.batch_per_rank"),
        lambda job: job.training.reproducible and job.training.batch_per_rank > 0,
        "the batch must be the same at any world size: use training.batch_size",
    ),
    Rule(
        ("training.reproducible", "schedule.scale_lr"),
        lambda job: job.training.reproducible and job.schedule.scale_lr != "none",
        "the learning rate must be the same at any world size: use schedule.scale_lr=none",
    ),
    Rule(
        ("training.reproducible", "data.partition"),
        lambda job: job.training.reproducible and job.data.partition in ("range", "random", "hash"),
        "each rank must be able to read any sample of a batch: use data.partition=batch",
    ),
    Rule(
        ("parallel.balance", "training.reproducible"),
        lambda job: job.parallel.balance == "measured" and job.training.reproducible,
        "results would depend on measured speeds, which vary: use parallel.balance=equal",
    ),
    Rule(
        ("parallel.balance", "data.partition"),
        lambda job: job.parallel.balance == "measured" and job.data.partition in ("range", "random", "hash"),
        "each rank must compute the samples that it holds: use data.partition=batch",
    ),
    Rule(
        ("training.precision", "model.engine"),
        lambda job: job.training.precision != "full" and job.model.engine != "torch",
        "mixed precision needs torch: use model.engine=torch, or training.precision=full",
    ),
    Rule(
        ("training.precision", "training.dtype"),
        lambda job: job.training.precision != "full" and job.training.dtype != "float32",
        "mixed precision needs float32 weights: use training.dtype=float32",
    ),
    Rule(
        ("training.checkpoint_activations", "model.engine"),
        lambda job: job.training.checkpoint_activations and job.model.engine != "torch",
        "activation checkpointing needs torch: use model.engine=torch",
    ),
    Rule(
        ("training.compile", "model.engine"),
        lambda job: job.training.compile and job.model.engine != "torch",
        "only torch has a compiler: use model.engine=torch",
    ),
    Rule(
        ("training.compile", "training.reproducible"),
        lambda job: job.training.compile and job.training.reproducible,
        "the rounding of compiled code depends on the shapes that a rank has seen: omit one of them",
    ),
)

_OF_LOOPS = ("training.precision", "model.engine")
_ARGUMENTS = {"training.accumulate": "accumulate_batches", "training.precision": "precision"}  # of `distribute`


def check_composition(job: Job) -> Iterator[Problem]:
    """All combinations of settings in a job that are not supported, with alternatives.

    "auto" supports what one of its strategies supports; settings of the others restrict the choice: see
    `train/forecast/strategy_candidates.py`.
    """
    yield from unused(job)
    strategy = Parallel().strategy if job.parallel.strategy == "auto" else job.parallel.strategy
    rules = (*RULES, *STRATEGY_FACTS[strategy].rules)
    yield from (_problem(job, rule) for rule in rules if rule.breaks(job))


def check_loop(settings: Job) -> list[Problem]:
    """The same for a user's own loop, which has only a few settings besides those of `parallel`."""
    if refused := [_problem(settings, rule, _ARGUMENTS) for rule in RULES_OF_LOOPS if rule.breaks(settings)]:
        return refused
    return [
        problem
        for problem in check_composition(settings)
        if all(key.startswith("parallel.") or key in _OF_LOOPS for key in problem.keys)
    ]


def _problem(job: Job, rule: Rule, shown: Mapping[str, str] | None = None) -> Problem:
    settings = " and ".join(f"{(shown or {}).get(key, key)}={value_in_words(job, key)}" for key in rule.keys)
    return Problem(rule.keys, f"{settings}{' cannot be combined' * (len(rule.keys) > 1)}: {rule.reason}")
