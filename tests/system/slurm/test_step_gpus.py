"""The GPUs that a real Slurm gives to steps, however their job has asked. Its nodes declare two each, and have none."""

import shlex
import sys
from pathlib import Path

import pytest
from support.queued_jobs import APART

from hpctrain.launch.command import MAPPING_POLICY

pytestmark = pytest.mark.slow
SECONDS = 300.0  # on a very busy machine
REQUESTS = {
    "gres": "--gres=gpu:2 --ntasks-per-node=2 --gpu-bind=single:1",
    "gpus": "--gpus=4 --ntasks-per-node=2",
    "gpus-per-node": "--gpus-per-node=2 --ntasks-per-node=2",
    "gpus-per-task": "--gpus-per-task=1 --ntasks-per-node=2",
    "ntasks-per-gpu": "--ntasks-per-gpu=1 --ntasks=4",
}
# It stands for the Python of the ranks, and opens no run. It waits for a sentinel, and until all ranks overlap.
RANK = """#!/bin/sh
echo "$(uname -n) $CUDA_VISIBLE_DEVICES" >>"$SEEN"
for _ in $(seq 300); do
    squeue --steps --format=%j | grep -q sentinel && touch "$SEEN-sentinel" && break
    sleep 0.1
done
for _ in $(seq 600); do [ "$(wc -l <"$SEEN")" -ge "$RANKS" ] && break; sleep 0.1; done
exit 0
"""


@pytest.fixture(scope="module")
def two_nodes(hosts, start_cluster):
    with start_cluster(2) as folder:
        yield {"SLURM_CONF": f"{folder}/slurm.conf"}


@pytest.mark.parametrize(
    ("request_name", "launcher"),
    [
        ("gres", "srun"),
        ("gpus", "srun"),
        ("gpus-per-node", "mpirun"),
        ("gpus-per-task", "srun"),
        ("gpus-per-task", "mpirun"),
        ("ntasks-per-gpu", "srun"),
    ],
)
def test_each_rank_has_a_gpu_of_its_own(two_nodes, launch, repository, tmp_path, request_name, launcher):
    (tmp_path / "rank").write_text(RANK)
    (tmp_path / "rank").chmod(0o755)
    (tmp_path / "train.py").touch()
    options = f"--launcher={launcher} --python={tmp_path}/rank"
    python = shlex.quote(sys.executable)
    grid = "--over=n=1,2,3,4 --out=out"
    lines = [
        "#!/bin/sh",
        *APART,
        f"unset {MAPPING_POLICY}",
        f"SEEN=sweep RANKS=4 {python} -m hpctrain.sweep {options} --ranks=4 {grid} -- train.py {{n}}",
        f"SEEN=all RANKS=4 {python} -m hpctrain.supervise {options} --ranks=4 -- train.py",
        f"SEEN=fewer RANKS=2 {python} -m hpctrain.supervise {options} --ranks=2 --spare-nodes=1 -- train.py",
    ]
    (tmp_path / "job.sh").write_text("\n".join(lines))
    how = {"env": {**two_nodes, "PYTHONPATH": str(repository)}, "cwd": tmp_path, "timeout": SECONDS}
    launch("sbatch", "--nodes=2", "--output=log", *REQUESTS[request_name].split(), "job.sh", **how)
    launch("sh", "-c", "while squeue --noheader | grep -q .; do sleep 0.5; done", **how)  # sbatch --wait polls rarely
    print((tmp_path / "log").read_text())

    each = ["node1 0", "node1 1", "node2 0", "node2 1"]
    both = ["node1 0,1"] * 2 + ["node2 0,1"] * 2
    is_bound_by_slurm = launcher == "srun" and request_name in ("gres", "gpus-per-task")
    assert seen(tmp_path / "sweep") == each
    assert seen(tmp_path / "all") == (each if is_bound_by_slurm else both)
    assert seen(tmp_path / "fewer") == seen(tmp_path / "all")[:2]
    assert len([*tmp_path.glob("*-sentinel")]) == 3


def seen(path: Path) -> list[str]:
    return sorted(path.read_text().splitlines())
