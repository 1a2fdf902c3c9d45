"""`parallel.strategy=auto`, with given costs of the blocks of a model, links and memory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import inf

import pytest

from hpctrain.costs.links import Link
from hpctrain.errors import MeshError, ModelError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.layout.layer_exchanges import Sum
from hpctrain.layout.schedules.cut import BlockCost
from hpctrain.parallel.plan import Plan
from hpctrain.train.forecast.choose_strategy import StrategyChoice, choose, sent_bytes
from hpctrain.train.forecast.node_model import NodeModel
from hpctrain.train.forecast.strategy_candidates import chosen_before

MB = 1e6
FAST, SLOW = Link(1e-6, 1e-10), Link(1e-4, 8e-8)  # 10 GB/s and 100 Mbit/s
SAMPLE = BlockCost(1e-3, 1e-3, 1e-3, output_bytes=1e3, weight_bytes=MB, optimizer_bytes=2 * MB, saved_bytes=1e4)


@dataclass
class Given:
    """Eight equal blocks, whose passes take as long as there are samples; `asked` is what was to be timed."""

    sample: BlockCost = SAMPLE
    most_stages: int = 8
    can_be_shared_out: bool = True
    has_images: bool = False
    asked: list[tuple[int, int, bool]] = field(default_factory=list)

    def blocks(self, tensor: int, domain: int, num_samples: int, splits_backward: bool) -> Sequence[BlockCost]:
        self.asked.append((tensor, num_samples, splits_backward))
        if (tensor > 1 and not self.can_be_shared_out) or (domain > 1 and not self.has_images):
            raise ModelError("these layers cannot be shared out")
        its = self.sample
        block = replace(
            its,
            forward=its.forward * num_samples / tensor,
            backward_input=its.backward_input * num_samples / tensor,
            backward_weight=its.backward_weight * num_samples / tensor,
            output_bytes=its.output_bytes * num_samples,
            saved_bytes=its.saved_bytes * num_samples / tensor / domain,
            weight_bytes=its.weight_bytes / tensor,
            optimizer_bytes=its.optimizer_bytes / tensor,
            exchanges=((Sum("tensor", its.output_bytes * num_samples),),) * 2 if tensor > 1 else ((), ()),
        )
        return [block] * 8

    def overhead(self, costs: Sequence[BlockCost], num_samples: int, micro_batches: int) -> float:
        return 0.0

    def num_steps(self, batch_size: int) -> int:
        return 100

    def refusal(self, job: object) -> str:
        return ""


def chosen(
    *settings: str, between: Link = FAST, nodes: int = 1, costs: Given | None = None, free: float = inf, ranks: int = 4
) -> StrategyChoice:
    job = load_job(None, ["parallel.strategy=auto", "model.engine=torch", "training.batch_size=64", *settings])
    return choose(job, ranks, NodeModel(ranks // nodes, between), costs or Given(), free)


def test_data_parallel_where_communication_costs_nothing() -> None:
    """Then nothing is timed for another mesh."""
    choice = chosen(costs=(costs := Given()))
    assert choice.taken.job.parallel.model_dump() == load_job().parallel.model_dump()
    assert choice.taken.degrees == (4, 1, 1, 1)
    assert {*costs.asked} == {(1, 16, False)}


def test_stages_where_weights_are_large_and_the_network_slow() -> None:
    """8 MB of gradients take most of a second on 100 Mbit/s; 16 kB of activations, a few milliseconds."""
    choice = chosen(between=SLOW, nodes=4)
    parallel = choice.taken.job.parallel
    assert choice.taken.degrees == (1, 4, 1, 1)
    assert len(parallel.cut) >= 3
    assert choice.taken.step.intervals[0][0] <= choice.options[0].step.intervals[0][1]
    assert (
        choice.options[0].step.seconds
        < 0.5 * next(its for its in choice.options if its.degrees == (4, 1, 1, 1)).step.seconds
    )
    assert f"takes {choice.taken}: " in str(choice)
    assert f"  > {choice.taken}  " in str(choice)


def test_the_simplest_whose_interval_meets_that_of_the_shortest() -> None:
    """With timings that differ by much, nobody knows whether stages are faster."""
    link = Link(1e-5, 1.4e-8)  # data parallelism takes 1.08 times as long
    sure = chosen(between=link, nodes=4)
    assert sure.taken.degrees != (4, 1, 1, 1)
    assert sent_bytes(next(its for its in sure.options if its.degrees[-1] == 4).step)[1] > 0  # sums of activations
    plain = next(its for its in sure.options if its.degrees == (4, 1, 1, 1))
    assert plain.step.intervals[0][0] > sure.options[0].step.intervals[0][1]
    unsure = chosen(between=link, nodes=4, costs=Given(replace(SAMPLE, spread=(0.6, 1.7))))
    assert unsure.taken.degrees == (4, 1, 1, 1)
    assert unsure.taken.step.seconds > unsure.options[0].step.seconds
    assert "that are equally fast within their uncertainty" in str(unsure)
    assert "as fast, less simple" in str(unsure)


@pytest.mark.parametrize(
    ("weight_bytes", "engine", "nodes", "shard"),
    [
        (1e4, "torch", 4, "optimizer"),
        (1e5, "numpy", 4, "optimizer"),
        (1e5, "torch", 4, "none"),
        (1e4, "torch", 1, "none"),
    ],
)
def test_nodes_divide_the_update_if_nothing_is_sent_during_backward(
    weight_bytes: float, engine: str, nodes: int, shard: str
) -> None:
    """A model in a single bucket, or an engine that reports no gradients."""
    costs = Given(replace(SAMPLE, weight_bytes=weight_bytes, update=1e-5))
    choice = chosen(f"model.engine={engine}", nodes=nodes, costs=costs)
    assert (choice.taken.degrees, choice.taken.job.parallel.shard) == ((4, 1, 1, 1), shard)


def test_among_other_meshes_none_is_simpler() -> None:
    """A schedule that is some percent faster is taken, also if that is uncertain."""
    choice = chosen(between=SLOW, nodes=4, costs=Given(replace(SAMPLE, spread=(0.6, 1.7))))
    assert choice.options[1].may_be_as_fast_as(choice.options[0])
    assert choice.taken is choice.options[0]
    assert choice.taken.job.parallel.schedule != "1f1b"
    assert choice.reason == "its step is the shortest"


def test_a_simple_one_that_takes_much_longer_is_not_taken_because_timings_are_uncertain() -> None:
    choice = chosen(between=SLOW, nodes=4, costs=Given(replace(SAMPLE, spread=(0.1, 100))))
    plain = next(its for its in choice.options if its.degrees == (4, 1, 1, 1))
    assert plain.step.intervals[0][0] < choice.options[0].step.intervals[0][1]
    assert choice.taken.step.seconds <= 1.1 * choice.options[0].step.seconds < plain.step.seconds


def test_links_that_nobody_knows_well_are_the_same_for_all() -> None:
    """However fast they are between these ends, stages send far less."""
    link = replace(SLOW, spread=(0.3, 30))
    choice = chosen(between=link, nodes=4)
    plain = next(its for its in choice.options if its.degrees == (4, 1, 1, 1))
    assert plain.step.intervals[0][0] < choice.options[0].step.intervals[1][1]
    assert choice.taken.degrees != (4, 1, 1, 1)


def test_averages_that_grow_rare_cost_less() -> None:
    """100 steps have one every 8 steps, or 3 where intervals double: after 8, 24 and 56 steps."""
    sent = []
    for growth in (1, 2):
        choice = chosen("parallel.allow_approximate=true", f"parallel.sync_growth={growth}", between=SLOW, nodes=4)
        (option,) = (its for its in choice.options if its.job.parallel.strategy == "local_sgd")
        sent.append(sent_bytes(option.step)[1])
    assert sent[0] / sent[1] == pytest.approx(33 / 8)


def test_what_the_job_gives_is_kept() -> None:
    for setting, value in {"pipeline": 1, "schedule": "gpipe", "cut": [2], "shard": "optimizer"}.items():
        more = ["parallel.pipeline=2"] if setting in ("schedule", "cut") else []
        choice = chosen(f"parallel.{setting}={value}", *more, between=SLOW, nodes=2)
        assert {str(getattr(its.job.parallel, setting)) for its in choice.options} == {str(value)}
    assert {its.degrees[0] for its in chosen("parallel.data=2", "parallel.pipeline=2", nodes=2).options} == {2}


def test_the_global_batch_stays_what_it_is() -> None:
    """It would be of fewer samples with fewer replicas, or the learning rate smaller."""
    for setting in ("training.batch_per_rank=16", "schedule.scale_lr=linear"):
        assert {its.degrees for its in chosen(setting, between=SLOW, nodes=4).options} == {(4, 1, 1, 1)}


def test_only_exact_ones_unless_others_are_allowed() -> None:
    settings = ["parallel.pipeline=1", "parallel.tensor=1"]
    exact = chosen(*settings, between=SLOW, nodes=4)
    assert {its.job.parallel.strategy for its in exact.options} == {"all_reduce"}
    choice = chosen(*settings, "parallel.allow_approximate=true", between=SLOW, nodes=4)
    assert choice.taken.job.parallel.strategy in ("local_sgd", "diloco")
    assert choice.taken.step.seconds < exact.taken.step.seconds
    assert chosen("parallel.allow_approximate=true").taken.job.parallel.strategy == "all_reduce"  # as fast


def test_what_needs_too_much_memory_is_left_out() -> None:
    """Each rank has 8 MB of weights, 8 of gradients, 16 of the optimizer; parts of it with shards, or stages."""
    whole = chosen("model.engine=torch", between=FAST, nodes=4).taken.memory_bytes
    choice = chosen(between=FAST, nodes=4, free=whole / 2)
    assert choice.taken.memory_bytes <= whole / 2
    assert "too much memory" in str(choice)
    none = chosen(free=1.0)
    assert none.taken.memory_bytes == min(its.memory_bytes for its in none.options)
    assert "none fits into 1 bytes" in none.reason


def test_images_are_shared_out_where_a_rank_cannot_hold_its_own() -> None:
    """Two in a step of four ranks, with 160 MB of activations each, and next to nothing else."""
    costs = Given(replace(SAMPLE, weight_bytes=1e3, optimizer_bytes=0, saved_bytes=20 * MB), 1, False, has_images=True)
    settings = "training.batch_size=2", "model.kind=cnn"
    assert chosen(*settings, costs=costs).taken.degrees == (4, 1, 1, 1)
    choice = chosen(*settings, costs=costs, free=100 * MB)
    assert choice.taken.degrees == (2, 1, 2, 1)
    assert "all_reduce domain=2" in str(choice)
    assert {its.degrees[2] for its in chosen(*settings, "parallel.domain=4", costs=costs).options} == {4}


def test_a_model_that_cannot_be_cut_or_shared_out() -> None:
    choice = chosen(between=SLOW, nodes=2, costs=Given(most_stages=1, can_be_shared_out=False))
    assert {its.degrees for its in choice.options} == {(4, 1, 1, 1)}


def test_settings_that_leave_nothing() -> None:
    with pytest.raises(SettingsError, match=r"sync_every only .*allow_approximate=true"):
        chosen("parallel.sync_every=4")
    assert chosen("parallel.sync_every=4", "parallel.allow_approximate=true").taken.job.parallel.sync_every == 4
    with pytest.raises(MeshError, match="use mpirun -n 3"):
        chosen("parallel.data=3")
    with pytest.raises(SettingsError, match=r"use parallel\.strategy=all_reduce"):
        chosen("parallel.experts=2", "model.kind=transformer", "model.experts=2", "data.source=stdlib")
    with pytest.raises(SettingsError, match=r"does not support parallel\.experts=2: use parallel\.strategy"):
        chosen("parallel.experts=2", "model.kind=transformer", "model.experts=2", "data.source=stdlib")


def test_the_rival_is_on_another_mesh_if_that_may_be_faster() -> None:
    choice = chosen(between=Link(1e-5, 1.4e-8), nodes=4)
    assert choice.rival.degrees != choice.taken.degrees
    assert choice.rival.step.interval[0] <= choice.taken.step.interval[1]
    replicas = chosen("parallel.pipeline=1", "parallel.tensor=1", between=SLOW, nodes=4)
    assert replicas.rival.job.parallel.shard != replicas.taken.job.parallel.shard


def test_a_divided_model_is_timed_against_replicas_although_other_meshes_have_shorter_forecasts() -> None:
    choice = chosen(between=Link(1e-5, 2e-8), nodes=4)
    shorter = {option.degrees for option in choice.options if 1.1 * option.step.seconds < choice.rival.step.seconds}
    assert choice.rival.degrees == (4, 1, 1, 1)
    assert shorter > {choice.taken.degrees}


@pytest.mark.parametrize("settings", [(), ("parallel.order=[data]",), ("parallel.tensor=2",)])
def test_every_option_can_start_and_continue_on_its_nodes(settings: tuple[str, ...]) -> None:
    options = chosen(*settings, between=SLOW, nodes=4).options
    asked = load_job(None, ["parallel.strategy=auto", *settings])
    assert any(option.degrees[-1] > 1 for option in options)
    for option in options:
        assert Plan.fit(option.job.parallel, 4, [0, 1, 2, 3]) == option.step.mesh
        assert chosen_before(asked, option.job.parallel.model_dump(mode="json"))


def test_no_rival_if_a_trial_cannot_gain() -> None:
    assert chosen().rival is None
    assert chosen(between=SLOW, nodes=4, free=1).rival is None
    assert chosen(between=Link(1e-4, 1e-5), nodes=2, ranks=2, costs=Given(most_stages=1)).rival is None  # far apart
    only_replicas = Given(most_stages=1, can_be_shared_out=False)
    assert chosen("parallel.allow_approximate=true", between=SLOW, nodes=4, costs=only_replicas).rival is None
