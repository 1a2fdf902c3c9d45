"""Which run a slot gets after another has ended. A line of shell stands for the supervisor."""

from types import SimpleNamespace

import pytest

from hpctrain.sweep import scheduler
from hpctrain.sweep.record import SweepRecord, SweepRun
from hpctrain.sweep.slots import slots_of


@pytest.mark.parametrize(
    ("stopping", "lost", "statuses"),
    [
        ("b", "b", ["completed"] * 5),
        ("b", "", ["completed", "unfinished", "completed", "unfinished", "completed"]),  # a preemption
        ("ab", "ab", ["unfinished"] * 4 + ["waiting"]),
    ],
)
def test_only_the_runs_of_a_lost_node_go_to_other_nodes(tmp_path, monkeypatch, stopping, lost, statuses):
    def allocated_nodes(_, nodes):
        return SimpleNamespace(test=lambda: [node for node in nodes if node in lost])

    monkeypatch.setattr(scheduler, "AllocatedNodes", allocated_nodes)
    record = SweepRecord(tmp_path)
    record.runs = [SweepRun(name=f"{number}-run", swept={}, settings={}) for number in range(5)]

    def command_of(run, slot):
        if slot.nodes[0] in stopping:
            return "sh -c 'exit 75'"
        record.run_dir(run).path.mkdir(parents=True)
        record.run_dir(run).summary.write_text('{"status": "completed"}')
        return "true"

    sweep = scheduler.Scheduler(record, command_of, {})
    sweep.run(record.runs, slots_of(4, 1, "ab"))
    assert [run.status for run in record.runs] == statuses
