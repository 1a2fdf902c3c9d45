"""Strategy of a job, as the cost model describes it, from the job's settings and its summary."""

from __future__ import annotations

import re
from dataclasses import replace
from math import inf

import numpy as np

from hpctrain.compress.build import build_compressor
from hpctrain.costs.strategy import Strategy
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.layout.all_reduces import ALL_REDUCE_FACTS
from hpctrain.layout.buckets import SMALLEST_BYTES

# How `gradient_sync` in summary.json begins if gradients are sent between nodes during the backward pass.
_DURING_BACKWARD = "node_shared", "all_reduce (auto"
_DEVICE_PATH = re.compile(r"\b(nccl|cuda_aware|staged)\b")
_LONG = 1 << 20  # numbers; for this many the fraction that a compressor sends hardly depends on its headers


def strategy_of(job: Job, gradient_sync: str, several_nodes: bool) -> Strategy:
    """The strategy of a run.

    Args:
        job: its settings.
        gradient_sync: from summary.json, which says whether the ranks could share memory.
        several_nodes: whether the run used several nodes; communication then overlaps with torch's backward.

    Raises SettingsError for settings that the cost model does not cover.
    """
    parallel = job.parallel
    if reason := _why_not_known(job):
        raise SettingsError(f"no cost model supports {reason}")
    share, summable = _sent_share(parallel, job.training.dtype)
    shared = gradient_sync.startswith("node_shared")
    during_backward = several_nodes and _has_early_gradients(job) and gradient_sync.startswith(_DURING_BACKWARD)
    during_backward &= parallel.shard != "optimizer"  # its reduce-scatter follows backward
    by_nodes = shared or (several_nodes and parallel.strategy == "all_reduce" and parallel.gradient_sync == "auto")
    summed, gathered = "hierarchical" if shared else _algorithm(job), "gathered_by_nodes" if by_nodes else "gathered"
    found = Strategy(
        parallel.strategy,
        algorithm=summed if summable else gathered,
        shard=parallel.shard,
        shard_group=parallel.shard_group,
        gathers_once=parallel.shard == "parameters" and (parallel.pipeline != 1 or job.model.engine != "torch"),
        num_servers=parallel.num_servers,
        consistency=parallel.consistency,
        topology=parallel.topology,
        sync_every=parallel.sync_every,
        sent_share=share * (2 if parallel.gossip == "gradient_tracking" else 1),
        overlaps=parallel.overlap or parallel.shard in ("gradients", "parameters") or during_backward,
    )
    if path := _DEVICE_PATH.search(gradient_sync):
        return _on_gpus(found, job, is_staged=path[0] == "staged")
    return found


def _on_gpus(on_hosts: Strategy, job: Job, *, is_staged: bool) -> Strategy:
    """NCCL sums in a ring, and during the backward pass also inside a node."""
    parallel = job.parallel
    is_early = parallel.strategy == "all_reduce" and parallel.compression == "none" and _has_early_gradients(job)
    algorithm = on_hosts.algorithm if on_hosts.algorithm.startswith("gathered") else "ring"
    overlaps = on_hosts.overlaps or (is_early and not is_staged)
    return replace(on_hosts, algorithm=algorithm, overlaps=overlaps, on_gpus=True)


def planned_strategy(
    job: Job,
    several_nodes: bool,
    on_gpus: bool,
    num_steps: int = 0,
    weight_bytes: float = inf,
    *,
    is_staged: bool = False,
) -> tuple[Strategy, bool]:
    """The strategy of a job that has not run yet, and whether ranks of a node will have one copy of the weights.

    Ranks that compute on GPUs have none. A strategy that the cost model does not cover counts as a plain all-reduce.
    Intervals that grow (parallel.sync_growth) count as their mean over `num_steps`. `weight_bytes`: of a rank.
    `is_staged`: whether the arrays of GPUs go through MPI.
    """
    parallel, training = job.parallel, job.training
    shares_memory = (
        STRATEGY_FACTS[parallel.strategy].shares_memory
        and parallel.gradient_sync != "replicated"
        and (parallel.compression == "none" or (several_nodes and parallel.shard == "none"))
        and (training.precision == "full" or parallel.shard != "parameters")
        and not training.reproducible
        and not on_gpus
    )
    if training.reproducible:
        return Strategy("all_reduce", micro_batches=training.micro_batches, on_gpus=on_gpus), shares_memory
    if _why_not_known(job):
        return Strategy("all_reduce", "ring" if on_gpus else "hierarchical", on_gpus=on_gpus), shares_memory
    is_replicated = parallel.strategy == "all_reduce" and parallel.shard == parallel.compression == "none"
    on_host = f"all_reduce ({job.comm.algorithm})" if is_replicated and not on_gpus else ""
    found = strategy_of(job, "node_shared" if shares_memory else on_host, several_nodes)
    if on_gpus:
        found = _on_gpus(found, job, is_staged=is_staged)
    if weight_bytes <= SMALLEST_BYTES and not parallel.overlap:
        found = replace(found, overlaps=False)  # a single bucket is full only when backward ends
    return replace(found, sync_every=_mean_interval(parallel, num_steps)), shares_memory


def _has_early_gradients(job: Job) -> bool:
    """Other engines report gradients only when all are complete. Those of 16 bits are complete after the last pass."""
    return job.model.engine == "torch" and (job.training.precision == "full" or job.training.accumulate == 1)


def _mean_interval(parallel: Parallel, num_steps: int) -> int:
    """Number of steps for each average over ranks, rounded; more than all steps if there was no average."""
    if parallel.sync_growth == 1:
        return parallel.sync_every
    done, number, interval = 0.0, 0, float(parallel.sync_every)
    while (done := done + interval) <= num_steps:
        number, interval = number + 1, interval * parallel.sync_growth
    return round(num_steps / number) if number else round(done)


def _why_not_known(job: Job) -> str:
    parallel = job.parallel
    if job.training.reproducible:
        return "training.reproducible=true, which sums in a different order"
    if parallel.dedicated_servers:
        return "parallel.dedicated_servers=true"
    if parallel.mixing_matrix:
        return "graphs from a file (parallel.mixing_matrix)"
    if parallel.compression == "powersgd":
        return "powersgd, whose payloads depend on the shapes of the matrices"
    return ""


def _algorithm(job: Job) -> str:
    """The algorithm whose schedule prices the all-reduce. "auto" is assumed to take the best one for long arrays."""
    if job.comm.algorithm == "auto":
        return "hierarchical"
    facts = ALL_REDUCE_FACTS[job.comm.algorithm]
    return job.comm.algorithm if facts.by_messages else facts.schedule


def _sent_share(parallel: Parallel, dtype: str) -> tuple[float, bool]:
    """Bytes sent for each byte of gradients, and whether payloads can be summed by an all-reduce."""
    numbers: np.dtype = np.dtype(dtype)
    compressor = build_compressor(parallel.compression, dtype=numbers, ratio=parallel.compression_ratio)
    return compressor.payload_bytes(_LONG, numbers.itemsize) / (_LONG * numbers.itemsize), compressor.reducible
