from __future__ import annotations

import pytest

from hpctrain.launch.slurm_hosts import expand_hosts


@pytest.mark.parametrize(
    ("hostlist", "hosts"),
    [
        ("", ""),
        ("node1", "node1"),
        ("gpu[08-10,12],login-1", "gpu08 gpu09 gpu10 gpu12 login-1"),
        ("r[1-2]n[9-10]", "r1n9 r1n10 r2n9 r2n10"),
    ],
)
def test_host_lists(hostlist: str, hosts: str) -> None:
    assert expand_hosts(hostlist) == hosts.split()
