"""Ranks that share a GPU are refused exactly where NCCL would refuse them."""

from types import SimpleNamespace

import pytest

from hpctrain.collectives.device.own_gpus import check_own_gpus
from hpctrain.errors import EnvironmentProblem


def check(monkeypatch, nodes, variables):
    """Two ranks with the same GPU, each with its environment."""
    places = []

    def gather_objects(place):
        places.append(place)
        return places if len(places) == 2 else [place, ("another host", "another GPU")]

    for of_rank in variables:
        for name in ("NCCL_HOSTID", "NCCL_MULTI_RANK_GPU_ENABLE"):
            monkeypatch.setenv(name, of_rank.get(name, ""))
        check_own_gpus(SimpleNamespace(gather_objects=gather_objects), nodes, "GPU-1")


@pytest.mark.parametrize(
    ("nodes", "accepted", "refused"),
    [
        ([0, 0], [{"NCCL_HOSTID": "a"}, {"NCCL_HOSTID": "b"}], [{"NCCL_HOSTID": "a"}] * 2),
        ([0, 0], [{"NCCL_MULTI_RANK_GPU_ENABLE": "1"}] * 2, [{"NCCL_MULTI_RANK_GPU_ENABLE": "0"}] * 2),
        ([0, 1], [{}, {}], [{}, {}]),
    ],
)
def test_a_shared_gpu(monkeypatch, nodes, accepted, refused):
    check(monkeypatch, nodes, accepted)
    with pytest.raises(EnvironmentProblem, match="ranks 0 and 1 share GPU GPU-1 of node 0"):
        check(monkeypatch, [0, 0], refused)
