from __future__ import annotations

import numpy as np
import pytest

from hpctrain.compress.build import build_compressor
from hpctrain.costs.strategy import Strategy
from hpctrain.costs.strategy_of import planned_strategy, strategy_of
from hpctrain.costs.traffic import Allocation
from hpctrain.errors import SettingsError
from hpctrain.job.load import load_job

SHARED, ALONE = "node_shared (4 ranks, one copy of the weights)", "all_reduce (ring)"


@pytest.mark.parametrize(
    ("settings", "said", "strategy"),
    [
        ([], SHARED, Strategy("all_reduce")),
        (["comm.algorithm=ring"], SHARED, Strategy("all_reduce")),
        (["comm.algorithm=ring"], ALONE, Strategy("all_reduce", "ring")),
        (["comm.algorithm=native"], ALONE, Strategy("all_reduce")),
        (["parallel.shard=gradients"], "reduce_scatter", Strategy("all_reduce", shard="gradients", overlaps=True)),
        (
            ["parallel.shard=parameters", "parallel.pipeline=2"],
            "reduce_scatter",
            Strategy("all_reduce", shard="parameters", gathers_once=True, overlaps=True),
        ),
        (["parallel.shard=optimizer"], "reduce_scatter", Strategy("all_reduce", shard="optimizer")),
        (["parallel.strategy=central"], "central (rank 0 updates)", Strategy("central")),
        (
            ["parallel.strategy=parameter_server", "parallel.num_servers=2", "parallel.consistency=asynchronous"],
            "",
            Strategy("parameter_server", num_servers=2, consistency="asynchronous"),
        ),
        (["parallel.strategy=gossip", "parallel.topology=torus"], "", Strategy("gossip", topology="torus")),
        (
            ["parallel.strategy=gossip", "parallel.gossip=gradient_tracking"],
            "",
            Strategy("gossip", sent_share=2.0),
        ),
        (
            ["parallel.strategy=diloco", "parallel.sync_every=5", "parallel.overlap=true"],
            "",
            Strategy("diloco", sync_every=5, overlaps=True),
        ),
        (["parallel.compression=fp16"], "", Strategy("all_reduce", sent_share=0.5)),
    ],
)
def test_settings_become_a_strategy(settings: list[str], said: str, strategy: Strategy) -> None:
    assert strategy_of(load_job(None, settings), said, several_nodes=False) == strategy


def test_gradients_travel_while_backward_runs_unless_an_algorithm_is_named() -> None:
    job = load_job()
    assert strategy_of(job, SHARED, several_nodes=True).overlaps
    assert strategy_of(job, "all_reduce (auto)", several_nodes=True).overlaps
    assert not strategy_of(job, ALONE, several_nodes=True).overlaps


@pytest.mark.parametrize(
    ("settings", "on_gpus", "overlaps"),
    [
        ([], False, True),
        ([], True, True),
        (["parallel.shard=optimizer"], True, True),
        (["training.accumulate=2", "parallel.gradient_sync=replicated"], False, False),
        (["comm.algorithm=ring", "parallel.gradient_sync=replicated"], False, False),
        (["parallel.shard=optimizer"], False, False),
    ],
)
def test_gradients_of_16_bits_travel_while_the_only_pass_runs(
    settings: list[str], on_gpus: bool, overlaps: bool
) -> None:
    job = load_job(None, ["training.precision=bf16_mixed", *settings])
    assert planned_strategy(job, several_nodes=True, on_gpus=on_gpus)[0].overlaps == overlaps


@pytest.mark.parametrize(
    ("name", "algorithm"), [("int8", "gathered"), ("top_k", "gathered"), ("random_k", "hierarchical")]
)
def test_compressors_send_what_they_say(name: str, algorithm: str) -> None:
    job = load_job(None, [f"parallel.compression={name}", "parallel.compression_ratio=0.05"][: 1 + ("_k" in name)])
    found = strategy_of(job, "", several_nodes=False)
    ratio = 0.05 if "_k" in name else 0.01
    sent = build_compressor(name, dtype=np.dtype(np.float32), ratio=ratio).payload_bytes(10**6, 4) / 4e6
    assert found.sent_share == pytest.approx(sent, rel=1e-2)
    assert found.algorithm == algorithm


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        (["training.reproducible=true"], "training.reproducible"),
        (["parallel.strategy=parameter_server", "parallel.dedicated_servers=true"], "parallel.dedicated_servers=true"),
        (["parallel.compression=powersgd"], "powersgd"),
    ],
)
def test_what_no_model_knows_is_told(settings: list[str], told: str) -> None:
    with pytest.raises(SettingsError, match=f"no cost model supports .*{told}"):
        strategy_of(load_job(None, settings), "", several_nodes=False)


@pytest.mark.parametrize(
    ("settings", "shares_memory"),
    [([], True), (["parallel.gradient_sync=replicated"], False), (["parallel.compression=powersgd"], False)],
)
def test_of_a_job_that_has_not_run(settings: list[str], shares_memory: bool) -> None:
    """What no cost model supports counts as a plain all-reduce."""
    job = load_job(None, settings)
    assert planned_strategy(job, several_nodes=False, on_gpus=False) == (Strategy("all_reduce"), shares_memory)


def test_several_nodes_compress_their_sums() -> None:
    """Four nodes gather four payloads, however many ranks they have."""
    strategy, shares_memory = planned_strategy(load_job(None, ["parallel.compression=int8"]), True, on_gpus=False)
    assert shares_memory
    assert strategy.overlaps
    for ranks_per_node in (1, 8):
        traffic = strategy.traffic(Allocation(4 * ranks_per_node, ranks_per_node), 1e6)
        assert traffic.between.num_bytes + traffic.queued_bytes == pytest.approx(3 * strategy.sent_share * 1e6)


def test_a_reproducible_job_adds_up_its_micro_batches() -> None:
    job = load_job(None, ["training.reproducible=true", "training.micro_batches=6"])
    found = planned_strategy(job, several_nodes=False, on_gpus=False)
    assert found == (Strategy("all_reduce", micro_batches=6), False)


def test_ranks_on_gpus_have_weights_of_their_own() -> None:
    assert not planned_strategy(load_job(), several_nodes=False, on_gpus=True)[1]


def test_gradients_leave_during_the_backward_pass_of_torch_alone() -> None:
    """On 100 Mbit/s a step of the NumPy engine took as long as computing and sending, one after the other."""
    overlaps = {
        engine: planned_strategy(load_job(None, [f"model.engine={engine}"]), True, on_gpus=False)[0].overlaps
        for engine in ("torch", "numpy")
    }
    assert overlaps == {"torch": True, "numpy": False}
