"""The memory that a node and the control groups of a process leave, from made-up files."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.comm.available_memory import free_memory

NODE = 1024 * 1000
UNLIMITED = 9223372036854771712


def v1(limit: int, used: int, stat: str = "", **more: int) -> dict[str, object]:
    return {"limit_in_bytes": limit, "usage_in_bytes": used, "stat": stat, **more}


def v2(limit: object, used: int, stat: str = "") -> dict[str, object]:
    return {"max": limit, "current": used, "stat": stat}


CASES = {
    "no groups": ("", {}, NODE),
    "v2 without a limit": ("0::/job", {"job": v2("max", 5)}, NODE),
    "v2 above the node": ("0::/job", {"job": v2(2 * NODE, 5)}, NODE),
    "v2 page cache": (
        "0::/job",
        {"job": v2(6400, 6390, "anon 300\nshmem 70\ninactive_file 10\nactive_file 6000\nslab_reclaimable 10")},
        6030,
    ),
    "v2 outer limit": ("0::/job/step/task", {"job": v2(500, 200), "job/step/task": v2("max", 10)}, 300),
    "v2 inner limit": ("0::/job/step", {"job": v2(500, 200), "job/step": v2(100, 10)}, 90),
    "v2 outer group is fuller": ("0::/job/step", {"job": v2(500, 480), "job/step": v2(100, 10)}, 20),
    "v2 over the limit": ("0::/job", {"job": v2(500, 600)}, 0),
    "v2 container": ("0::/", {"": v2(500, 200)}, 300),
    "v2 without statistics": ("0::/job", {"job": {"max": 500, "current": 200}}, 300),
    "v2 beside v1": ("1:cpu:/\n0::/job", {"unified/job": v2(500, 200)}, 300),
    "v1 without a limit": ("4:memory:/job", {"memory/job": v1(UNLIMITED, 5)}, NODE),
    "v1 of Slurm": (
        "5:cpu,cpuacct:/other\n4:memory:/slurm/uid_1/job_2/step_0\n0::/",
        {
            "memory": v1(UNLIMITED, 10**6),
            "memory/other": v1(1, 0),
            "memory/slurm/uid_1/job_2": v1(900, 800, "active_file 0\ntotal_active_file 300\ntotal_inactive_file 50"),
            "memory/slurm/uid_1/job_2/step_0": v1(UNLIMITED, 10),
        },
        450,
    ),
    "v1 container": ("4:memory:/docker/abc", {"memory": v1(500, 200)}, 300),
    "v1 group in a container": ("4:memory:/docker/abc/job", {"memory": v1(500, 200), "memory/job": v1(90, 10)}, 80),
    "v1 hidden outer limit": ("4:memory:/pod/abc", {"memory": v1(UNLIMITED, 50, "hierarchical_memory_limit 400")}, 350),
    "v1 flat": ("4:memory:/a/b", {"memory/a": v1(10, 0, use_hierarchy=0), "memory/a/b": v1(500, 200)}, 300),
}


@pytest.mark.parametrize(("membership", "groups", "expected"), CASES.values(), ids=CASES)
def test_the_tightest_limit_counts(
    membership: str, groups: dict[str, dict[str, object]], expected: int, tmp_path: Path
) -> None:
    (tmp_path / "meminfo").write_text("MemTotal:  9000 kB\nMemAvailable:     1000 kB\n")
    (tmp_path / "membership").write_text(f"{membership}\n")
    for name, files in groups.items():
        folder = tmp_path / "cgroup" / name
        folder.mkdir(parents=True, exist_ok=True)
        for file, content in files.items():
            (folder / f"memory.{file}").write_text(f"{content}\n")
    assert free_memory(tmp_path / "meminfo", tmp_path / "cgroup", tmp_path / "membership") == expected


def test_a_system_without_these_files_has_no_known_limit(tmp_path: Path) -> None:
    assert free_memory(*[tmp_path / "nothing"] * 3) == float("inf")
