"""The strategies of data parallelism by name, with the facts that a job needs about each.

`parallel/data/strategies.py` chooses the implementation of a strategy, and its costs are in `costs/strategy.py`. Only
these three files and the setting name strategies: all other code that depends on a strategy uses the facts here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from hpctrain.job.problem import Rule


@dataclass(frozen=True)
class StrategyFacts:
    """Facts about a strategy that are known without running it.

    Attributes:
        settings: settings of section `parallel` that it uses; other settings of this kind are refused.
        variants: by title, settings that turn it into another algorithm.
        is_exact: whether ranks make the same steps as one process with the same global batches, if servers are
            synchronous and nothing is compressed. Every rank then waits for all others in every step.
        shares_memory: whether the ranks of a node may share one copy of the weights.
        ranks_agree: whether all ranks have the same weights after each step, or after some steps.
        candidates: the settings with which `parallel.strategy=auto` considers it, the simplest first.
        rules: settings that it does not support.
    """

    settings: tuple[str, ...]
    variants: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    is_exact: bool = False
    shares_memory: bool = False
    ranks_agree: bool = True
    candidates: tuple[Mapping[str, Any], ...] = ()
    rules: tuple[Rule, ...] = ()


_NO_FIXED_ORDER = Rule(
    ("training.reproducible", "parallel.strategy"),
    lambda job: job.training.reproducible,
    "bitwise identical results need the sum of all gradients in every step: use parallel.strategy=all_reduce",
)
_SENDS_WEIGHTS = Rule(
    ("training.precision", "parallel.strategy"),
    lambda job: job.training.precision != "full",
    "with this strategy ranks send the weights of the model, which are rounded to 16 bits: use "
    "parallel.strategy=all_reduce, or training.precision=full",
)
_NEVER_ALIKE = Rule(
    ("comm.verify_every", "parallel.strategy"),
    lambda job: job.comm.verify_every > 0,
    "ranks have different weights by design: use verify_every=0",
)
_DOES_NOT_WAIT = Rule(
    ("parallel.pipeline", "parallel.strategy"),
    lambda job: job.parallel.pipeline != 1,
    "with this strategy ranks do not wait for other stages of a model: use parallel.strategy=all_reduce",
)
_AVERAGES_WEIGHTS = Rule(
    ("model.tied", "parallel.strategy"),
    lambda job: job.parallel.pipeline != 1 and job.model.tied,
    "embedding and output layer are on different stages, whose copies would be averaged differently: "
    "use parallel.strategy=all_reduce, or model.tied=false",
)

STRATEGY_FACTS: Mapping[str, StrategyFacts] = {
    "all_reduce": StrategyFacts(
        (
            "gradient_sync",
            "shard",
            "shard_group",
            "tensor",
            "sequence_parallel",
            "split_block_inputs",
            "tensor_communication",
            "domain",
            "experts",
            "balance",
        ),
        is_exact=True,
        shares_memory=True,
        candidates=({}, {"shard": "optimizer"}, {"shard": "gradients"}, {"shard": "parameters"}),
    ),
    "central": StrategyFacts(("balance",), is_exact=True, rules=(_NO_FIXED_ORDER,)),
    "parameter_server": StrategyFacts(
        ("balance", "num_servers", "dedicated_servers", "keys", "consistency", "max_staleness"),
        variants={"asynchronous": {"consistency": "asynchronous"}, "bounded": {"consistency": "bounded"}},
        is_exact=True,
        rules=(
            Rule(
                ("optimizer.name", "parallel.strategy"),
                lambda job: job.optimizer.facts.needs_matrices,
                "the optimizer needs complete matrices, but servers update parts of them: use optimizer.name=adamw, or "
                "parallel.strategy=all_reduce",
            ),
            Rule(
                ("comm.verify_every", "parallel.consistency"),
                lambda job: job.comm.verify_every > 0 and job.parallel.consistency != "synchronous",
                "ranks that do not step together have different weights by design: use verify_every=0",
            ),
            _DOES_NOT_WAIT,
            _NO_FIXED_ORDER,
            _SENDS_WEIGHTS,
        ),
    ),
    "hogwild": StrategyFacts(
        ("locking",),
        ranks_agree=False,
        rules=(
            Rule(
                ("parallel.compression", "parallel.strategy"),
                lambda job: job.parallel.compression != "none",
                "hogwild updates shared weights directly, without sending gradients: use "
                "parallel.strategy=parameter_server with consistency=asynchronous",
            ),
            _DOES_NOT_WAIT,
            _NEVER_ALIKE,
            _NO_FIXED_ORDER,
            _SENDS_WEIGHTS,
        ),
    ),
    "local_sgd": StrategyFacts(
        ("overlap", "sync_every", "sync_growth", "elasticity", "fragments"),
        variants={"elasticity": {"elasticity": 0.5}},
        candidates=({},),
        rules=(_AVERAGES_WEIGHTS, _NO_FIXED_ORDER, _SENDS_WEIGHTS),
    ),
    "diloco": StrategyFacts(
        ("overlap", "sync_every", "sync_growth", "outer_lr", "outer_momentum", "fragments"),
        candidates=({},),
        rules=(_AVERAGES_WEIGHTS, _NO_FIXED_ORDER, _SENDS_WEIGHTS),
    ),
    "gossip": StrategyFacts(
        ("topology", "mixing_matrix", "gossip", "overlap"),
        variants={"gradient_tracking": {"gossip": "gradient_tracking"}, "push_sum": {"gossip": "push_sum"}},
        ranks_agree=False,
        candidates=({},),
        rules=(
            Rule(
                ("parallel.overlap", "parallel.compression"),
                lambda job: job.parallel.overlap and job.parallel.compression != "none",
                "compressed gossip needs the results of the current step: use compression=none, or no overlap",
            ),
            Rule(
                ("parallel.compression", "parallel.topology"),
                lambda job: (
                    job.parallel.compression != "none"
                    and job.parallel.topology in ("one_peer_exponential", "random_matching")
                ),
                "compressed gossip stores a copy of each neighbour's weights, so neighbours must not change: use "
                "ring, torus, hypercube, exponential, star or full",
            ),
            _AVERAGES_WEIGHTS,
            _NEVER_ALIKE,
            _NO_FIXED_ORDER,
            _SENDS_WEIGHTS,
        ),
    ),
}


def having(setting: str) -> tuple[str, ...]:
    """The strategies that use a setting of section `parallel`."""
    return tuple(name for name, facts in STRATEGY_FACTS.items() if setting in facts.settings)
