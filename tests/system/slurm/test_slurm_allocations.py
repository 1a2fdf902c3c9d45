"""What a real Slurm allocates for the scripts of `submit`, at a site with large nodes and defaults for GPUs."""

import re
import sys

import pytest
from support.waiting import wait_for

pytestmark = pytest.mark.slow
SITE = """\
SelectTypeParameters=CR_CPU_Memory
DefCpuPerGPU=6
DefMemPerGPU=40960
PartitionName=large Nodes=ALL DefCpuPerGPU=16 DefMemPerGPU=122880
"""
REQUESTS = {  # CPUs, MiB and GPUs of each node
    "--gpus-per-node=4 --partition=large": (64, 491520, 4),
    "--option=--gpus=4": (12, 81920, 2),
    "--option=--gpus=4 --option=--gpus-per-task=1": (12, 81920, 2),
}


def test_each_node_has_its_gpus_and_their_defaults(hosts, start_cluster, launch, repository, tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTER_NODE", "CPUs=64 RealMemory=512000")
    monkeypatch.setenv("CLUSTER_GPUS", "4")
    monkeypatch.setenv("CLUSTER_LINES", SITE)
    (tmp_path / "site.toml").write_text("setup = ['scontrol show job --details $SLURM_JOB_ID >allocated', 'exit 0']")
    with start_cluster(2) as folder:
        how = {"env": {"SLURM_CONF": f"{folder}/slurm.conf", "PYTHONPATH": str(repository)}, "cwd": tmp_path}
        for words, (cpus, mib, gpus) in REQUESTS.items():
            done = launch(sys.executable, "-m", "hpctrain.submit", "--site=site", "--nodes=2", *words.split(), **how)
            assert done.returncode == 0
            wait_for(lambda: not launch("squeue", "--noheader", **how).stdout)
            allocated = (tmp_path / "allocated").read_text()
            assert set(re.findall(r"Mem=\d+ GRES=gpu:\d", allocated)) == {f"Mem={mib} GRES=gpu:{gpus}"}, words
            assert f"NumCPUs={2 * cpus} NumTasks={2 * gpus} " in allocated, words
