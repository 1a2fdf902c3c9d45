"""All ranks cut a model alike, by what one of them has measured, and a run that goes on keeps its cut."""

from __future__ import annotations

from typing import Any

import pytest

from hpctrain import Group
from hpctrain.assembly.axes import ModelAxes
from hpctrain.data.open import open_data
from hpctrain.errors import SettingsError
from hpctrain.job.load import load_job
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.train.build_model import BuiltInWorkload
from hpctrain.train.forecast.node_model import time_nodes
from hpctrain.train.forecast.pipeline_stages import ModelInChunks, cut_model
from hpctrain.train.forecast.step_forecast import forecast_run, time_model, timed_model

MLP = ("model.kind=mlp", "model.hidden=[30, 20, 10]", "model.engine=numpy")  # 11 blocks, of which 4 have weights


def cut_by(group: Group, *settings: str, before: dict[str, Any] | None = None) -> ModelInChunks | None:
    job = load_job(None, [*MLP, *settings])
    data = open_data(job.data, dtype="float32", rank=0, size=1, gather=lambda value: [value])
    workload = BuiltInWorkload(job, data, group)
    blocks = workload.open_blocks(job)
    return cut_model(
        job.training,
        job.parallel,
        blocks,
        group,
        before or {},
        lambda: time_model(job, workload, blocks),
    )


@pytest.mark.mpi(min_size=2)
def test_all_ranks_have_the_same_cut(group: Group) -> None:
    cut = cut_by(group, "parallel.data=1", "parallel.pipeline=0")
    assert cut
    assert group.comm.gather_objects(cut) == [cut] * group.size
    assert [block for chunk in cut.chunks for block in chunk] == list(range(11))
    assert len(cut.chunks) == group.size
    assert cut.timings
    assert len(cut.timings.costs) == 11


@pytest.mark.mpi(min_size=2)
def test_a_run_that_goes_on_keeps_its_cut(group: Group) -> None:
    """Where it still fits; a cut that the job names is taken in any case."""
    stages = ("parallel.data=1", "parallel.pipeline=0")
    ends = [*range(2, 2 * group.size, 2), 11]
    before = cut_by(group, *stages, before={"chunk_ends": ends})
    assert before
    assert before.state() == {"chunk_ends": ends}
    for elsewhere in ([*ends[:-1], 12], [1, *ends]):
        anew = cut_by(group, *stages, before={"chunk_ends": elsewhere})
        assert anew
        assert anew.timings
    named = cut_by(group, *stages, f"parallel.cut={[*range(1, group.size)]}", before={"chunk_ends": ends})
    assert named
    assert named.state() == {"chunk_ends": [*range(1, group.size), 11]}


@pytest.mark.mpi(min_size=2)
def test_links_are_timed_where_there_are_some(group: Group) -> None:
    nodes = time_nodes(group)
    assert group.comm.gather_objects(nodes) == [nodes] * group.size
    assert 0 < nodes.ranks_at_once <= nodes.ranks_per_node == group.size
    assert nodes.inside
    assert nodes.inside.messages == nodes.between
    for link in (nodes.inside.messages, nodes.inside.shared):
        assert link
        assert 0 < link.spread[0] <= 1 <= link.spread[1]
        assert link.seconds(1e9) > link.alpha > 0


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("axis", "num_blocks"), [("data", 1), ("tensor", 11)])
def test_a_model_that_is_not_cut_can_be_timed_too(group: Group, axis: str, num_blocks: int) -> None:
    job = load_job(None, [*MLP, f"parallel.{axis}={group.size}"])
    data = open_data(job.data, dtype="float32", rank=0, size=1, gather=lambda value: [value])
    workload = BuiltInWorkload(job, data, group)
    blocks = workload.open_blocks(
        job, ModelAxes(tensor=TensorAxis(group.rank, group.size)) if axis == "tensor" else None
    )
    timings = time_model(job, workload, blocks)
    assert group.comm.gather_objects(timings) == [timings] * group.size
    step = forecast_run(job, workload, blocks, timings, ())
    assert 0 < step.interval[0] <= step.seconds < step.interval[1]
    assert (step.exchange_seconds > 0) == (axis == "tensor")
    kept = timed_model(job.training, step, num_nodes=1)
    assert (len(kept.blocks), kept.chunk_ends, kept.links.between) == (num_blocks, (num_blocks,), None)


def test_what_cannot_be_cut(group: Group) -> None:
    assert cut_by(group) is None
    if group.size > 1:
        with pytest.raises(SettingsError, match="use fewer stages, or a deeper model"):
            cut_by(group, "model.hidden=[]", "parallel.data=1", "parallel.pipeline=0")
