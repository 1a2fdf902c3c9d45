from math import inf

from hpctrain.costs.links import Link
from hpctrain.layout.schedules.cut import BlockCost
from hpctrain.layout.schedules.placement import Placement
from hpctrain.train.forecast.node_model import NodeModel
from hpctrain.train.forecast.pipeline_stages import ModelInChunks, ModelTimings


def test_a_cut_in_words() -> None:
    costs = [BlockCost(0.01, 0.01, 0.001)] * 2 + [BlockCost(0.001, 0.002, 0.001)]
    timings = ModelTimings(costs, 0.0, NodeModel(2, Link(0, 0)), inf)
    cut = ModelInChunks(Placement.loop(2), [range(2), range(2, 3)], timings)
    assert str(cut) == "blocks 0-1 | 2 (stages compute 42 ms and 4 ms a micro-batch)"


def test_a_stage_has_several_chunks() -> None:
    cut = ModelInChunks(Placement.v(2), [range(2), range(2, 3), range(3, 5), range(5, 8)])
    assert str(cut) == "blocks 0-1 | 2 | 3-4 | 5-7"
    assert cut.of_stage(0) == {0: range(2), 3: range(5, 8)}
