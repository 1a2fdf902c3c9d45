"""Finds out whether NCCL would refuse ranks that share a GPU, which is quicker and clearer than its own error."""

from __future__ import annotations

import os
from collections.abc import Sequence

from hpctrain.comm.communicator import Communicator
from hpctrain.errors import EnvironmentProblem


def check_own_gpus(comm: Communicator, nodes: Sequence[int], gpu: str) -> None:
    """Refuse two ranks on one GPU, unless NCCL has been told to accept them. All ranks.

    `nodes` has the node of each rank, and `gpu` is this rank's `Backend.place`.
    """
    if os.environ.get("NCCL_MULTI_RANK_GPU_ENABLE") == "1":  # before 2.30, NCCL ignores it and refuses by itself
        gpu = ""
    # NCCL takes ranks with different values for ranks of different hosts.
    places = comm.gather_objects((os.environ.get("NCCL_HOSTID", ""), gpu))
    owners: dict[tuple[int, str, str], int] = {}
    for rank, (node, (host, gpu)) in enumerate(zip(nodes, places, strict=True)):
        if gpu and (first := owners.setdefault((node, host, gpu), rank)) != rank:
            raise EnvironmentProblem(
                f'the path "nccl" for arrays on GPUs cannot be used: ranks {first} and {rank} share GPU {gpu} of '
                f"node {node}, but NCCL needs one GPU per rank: use world.device, start fewer ranks, or use staged"
            )
