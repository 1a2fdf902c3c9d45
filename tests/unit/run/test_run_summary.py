import pytest

from hpctrain.layout.mesh import Mesh
from hpctrain.run.summary import as_it_ended, describe_mesh


@pytest.mark.parametrize(
    ("axes", "nodes", "words"),
    [
        ({"pipeline": 1, "data": 4, "tensor": 1}, [0, 0, 1, 1], ""),
        ({"pipeline": 1, "data": 2, "tensor": 2}, [0, 0, 1, 1], "tensor(2) x data(2)"),
        ({"pipeline": 2, "data": 1, "tensor": 1}, [0, 0], "pipeline(2): stages 0-1 on node 0"),
        (
            {"pipeline": 2, "data": 2, "tensor": 1},
            [0, 0, 1, 1],
            "data(2) x pipeline(2): stage 0 on node 0, stage 1 on node 1",
        ),
        ({"data": 2, "pipeline": 2, "tensor": 1}, [0, 0, 1, 1], "pipeline(2) x data(2): stages 0-1 on nodes 0-1"),
        (
            {"pipeline": 2, "data": 2, "tensor": 1},
            [0, 1, 2, 2],
            "data(2) x pipeline(2): stage 0 on nodes 0-1, stage 1 on node 2",
        ),
        (
            {"pipeline": 6, "data": 1, "tensor": 1},
            [*range(6)],
            "pipeline(6): stage 0 on node 0, stage 1 on node 1, ..., stage 5 on node 5",
        ),
    ],
)
def test_a_mesh_says_which_nodes_hold_which_stages(axes: dict[str, int], nodes: list[int], words: str) -> None:
    assert describe_mesh(Mesh(axes), nodes) == words


@pytest.mark.parametrize("status", ["completed", "preempted"])
def test_a_run_that_makes_the_last_evaluation_alone_keeps_the_times_of_its_steps(status: str) -> None:
    """The one before was asked to stop in that evaluation, or had made it."""
    told = {"status": status, "steps": 9, "step_seconds": {"median": 0.5}, "final": {"train_loss": 1.0}}
    now = {"status": "completed", "steps": 9, "step_seconds": {"median": None}, "data": "", "weights_sha256": "f"}
    found = as_it_ended(told, {**now, "final": {"test_loss": 2.0}}, lambda message: None)
    assert (found["status"], found["step_seconds"]) == ("completed", {"median": 0.5})
    assert found["final"] == {"test_loss": 2.0}
