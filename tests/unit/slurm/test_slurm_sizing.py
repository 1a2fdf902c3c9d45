"""What `submit` asks for, prints and warns of, by whichever way a resource is named."""

import os
import re
from pathlib import Path

import pytest

from hpctrain import submit

NODE = "cores_per_node = 32\ngpus_per_node = 4\n"
WHOLE_NODES = 'cores_per_node = 56\ngpus_per_node = 8\ngpu_request = "none"\n'


@pytest.fixture
def dry_run(tmp_path, monkeypatch, capsys):
    """Returns the rows of the account, the other notes, and the script."""
    monkeypatch.chdir(tmp_path)
    Path("loop.py").write_text("from hpctrain import Run\n")

    def dry_run(words, profile=""):
        Path("site.toml").write_text(profile)
        assert submit.main(["--dry-run", "--site=site", *words.split()]) == 0
        script, notes = capsys.readouterr()
        rows = dict(re.findall(r"(?m)^  (\S+) +(.*)", notes))
        return rows, re.sub(r"(?m)^(  |hpctrain: each start).*\n", "", notes), script

    return dry_run


@pytest.mark.parametrize(
    "request_",
    [
        "--gpus-per-node=2",
        "--option=--gres=gpu:2",
        "--option=--gres=nvme:100,gpu:1g.10gb:2",
        "--option=--gpus-per-node=a100:2",
        "--option=--gpus-per-node=a100,v100",
        "--option=--gpus-per-n=2",
        "--option=--gpus-per-socket=h100 --option=--sockets=2",
        "--option=--gpus-per-task=h100 --option=--tasks-per-node=2",
        "--option=--gpus-per-task=1 --option=--gpus=6",
        "--option=--gpus=6",
        "--option=-Ga100:6",
        "--option=--gpus-per-task=1 --ranks-per-node=2",
        "--option=--tres-per-task=gres/gpu=1 --option=--ntasks-per-node=2",
        "--option=--gres=gpu:2 run.device=cuda",
        "--option=--gpus-per-task=1 --option=--ntasks=6 run.device=cuda",
        "--option=--gres=gpu:2 --option=--ntasks=6",
        "--gpus-per-node=4 --option=--gres=gpu:2 --ranks-per-node=2",
    ],
)
def test_all_ways_to_ask_for_gpus_give_one_account(dry_run, request_):
    rows, notes, script = dry_run(f"--nodes=3 --time=1:30:00 {request_}", NODE)
    assert rows == {
        "nodes": "3",
        "ranks": "6 (2 on each node)",
        "GPUs": "6 (2 on each node)",
        "cores": "48 (8 for each rank)",
        "memory": "64G on each node",
        "GPU-hours": "at most 9 (6 GPUs for 1:30:00)",
    }
    assert notes == ""
    assert "#SBATCH --ntasks-per-node=2\n#SBATCH --cpus-per-task=8\n" in script
    assert "HPCTRAIN_JOB_HAS_GPUS=1" in script


def test_raw_options_and_variables_count_as_sbatch_reads_them(dry_run, monkeypatch):
    monkeypatch.setenv("SBATCH_GRES", "gpu:a100")
    monkeypatch.setenv("SBATCH_MEM_PER_NODE", "1G")
    rows = dry_run("--time=10 --option=-t1-0 --option=-N2 --option=--mem-per-gpu=9G --option=--cpus-per-gpu=3", NODE)[0]
    assert (rows["GPU-hours"], rows["cores"]) == ("at most 48 (2 GPUs for 24:00:00)", "6 (3 for each rank)")
    assert rows["memory"] == "9G for each GPU"


@pytest.mark.parametrize(
    ("words", "share"),
    [
        ("--option=--gpus=4", "2"),
        ("--option=-Gh100:6 --spare-nodes=1", "h100:2"),
        ("--option=--gpus=4 --option=-N4 --option=--gres=nvme:1", "1"),
        ("--option=--gpus=5", ""),
        ("--option=--gpus=a100:2,v100:2", ""),
        ("--option=--gpus=4 --option=-N2-4", ""),
    ],
)
def test_a_total_of_gpus_is_placed_evenly_or_called_unknown(dry_run, words, share):
    rows, notes, script = dry_run(f"--nodes=2 {words}")
    assert "".join(re.findall(r"#SBATCH --gpus-per-node=(.*)", script)) == share
    assert ("unknown" in rows["GPUs"]) == ("use --gpus-per-node" in notes) == (not share)


GENEROUS = "JobDefaults=DefCpuPerGPU=16,DefMemPerGPU=122880"


@pytest.mark.parametrize(
    ("cluster", "partition", "words", "profile", "cpus", "default_memory"),
    [
        (GENEROUS, "JobDefaults=(null) DefMemPerNode=UNLIMITED", "", "", 16, "240G"),
        ("", GENEROUS, "run.threads=2", "", 16, "240G"),
        ("", GENEROUS, "--ranks-per-node=1", NODE, 32, "240G"),
        ("", GENEROUS, "--cores-per-rank=2 --option=--mem=64G", "", 2, ""),
        ("", GENEROUS, "", "threads_per_core = 1", 8, "240G"),
        ("", GENEROUS, "", "threads_per_core = 2", 16, "240G"),
        ("", GENEROUS, "--partition=other", "", 4, ""),
        ("", GENEROUS, "--option=-pother,main", "", 16, "240G"),
        (GENEROUS, "JobDefaults=DefCpuPerGPU=1,DefMemPerGPU=1024", "", "", 4, ""),
        ("DefMemPerCPU    = 4096", "JobDefaults=DefCpuPerGPU=16", "", "", 16, "128G"),
        ("DefMemPerCPU    = 1024", "DefMemPerNode=102400", "", "", 4, "100G"),
    ],
)
def test_a_job_gets_no_less_than_the_defaults_of_its_site(
    dry_run, monkeypatch, tmp_path, cluster, partition, words, profile, cpus, default_memory
):
    Path("config").write_text(cluster)
    Path("partition").write_text(f"PartitionName=other Default=NO\nPartitionName=main Default=YES {partition}\n")
    for name, text in {"scontrol": 'cat "$2"', "sinfo": "echo main 2"}.items():
        Path(name).write_text(f"#!/bin/sh\n{text}\n")
        Path(name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    _, notes, script = dry_run(f"--gpus-per-node=2 {words}", profile)
    assert f"#SBATCH --cpus-per-task={cpus}\n" in script
    assert re.findall(r"#SBATCH --mem=(.*)", script) == ([] if default_memory else ["64G"])
    assert default_memory in notes


def test_spare_nodes_are_paid_for_without_a_warning(dry_run):
    rows, notes, _ = dry_run("--nodes=2 --spare-nodes=1 --gpus-per-node=4 --time=60", NODE)
    assert (rows["ranks"], rows["GPU-hours"], notes) == ("8 (4 on each node)", "at most 12 (12 GPUs for 1:00:00)", "")


@pytest.mark.parametrize(
    ("words", "profile", "ranks", "warning"),
    [
        ("", WHOLE_NODES, 8, ""),
        (
            "--gpus-per-node=1",
            WHOLE_NODES,
            1,
            "7 of its 8 GPUs will stay idle, because a rank takes one: use --ranks-per",
        ),
        ("-- loop.py", WHOLE_NODES, 1, "7 of its 8 GPUs will stay idle"),
        ("--option=--gres=gpu:4 run.device=cuda -- loop.py", "", 4, ""),
        ("--option=--gres=gpu:4 parallel.data=1", "", 1, "3 of its 4 GPUs will stay idle"),
        ("--option=--gpus-per-task=1 run.device=cuda", NODE, 4, ""),
        ("--option=--gpus-per-task=2", "", 1, "ask for one for each task"),
        ("--gpus-per-node=2 model.engine=numpy", "", 2, "2 GPUs will stay idle, because model.engine=numpy"),
        ("--option=--gres=gpu:2 run.device=cpu", "", 1, "2 GPUs will stay idle, because run.device=cpu"),
        ("--gpus-per-node=1 --option=--exclusive", NODE, 1, "--exclusive leaves 3 GPUs of its nodes idle"),
        ("--gpus-per-node=1 --cores-per-rank=16", NODE, 1, "16 of the 32 cores of a node, but 1 of its 4 GPUs"),
        ("--gpus-per-node=1 --option=--mem=0", NODE, 1, "the site may bill 4"),
        ("", NODE, 1, "no GPU, but the site may bill 4 of each node"),
        ("--option=--gres=gpumem:20g", "", 1, ""),
    ],
)
def test_gpus_are_used_or_named(dry_run, words, profile, ranks, warning):
    _, notes, script = dry_run(words, profile)
    assert f"#SBATCH --ntasks-per-node={ranks}\n" in script
    assert warning in notes
    assert len(notes.splitlines()) == bool(warning)


@pytest.mark.parametrize(
    ("words", "profile", "cores"),
    [
        ("--ranks-per-node=3", "cores_per_node = 64", 21),
        ("--gpus-per-node=1", NODE, 8),
        ("--gpus-per-node=1", NODE + "threads_per_core = 2", 16),
        ("--gpus-per-node=1 --ranks-per-node=16", NODE, 1),
        ("--gpus-per-node=1 run.threads=12", NODE, 12),
        ("--gpus-per-node=1 --option=--exclusive", NODE, 32),
        ("--gpus-per-node=1", WHOLE_NODES, 56),
    ],
)
def test_cores_follow_the_share_of_gpus(dry_run, words, profile, cores):
    assert f"#SBATCH --cpus-per-task={cores}\n" in dry_run(words, profile)[2]


def test_more_ranks_than_cores_are_refused(tmp_path, capsys):
    (tmp_path / "site.toml").write_text("cores_per_node = 4")
    assert submit.main(["--dry-run", f"--site={tmp_path}/site.toml", "--ranks-per-node=5"]) == 2
    assert "--ranks-per-node 5 is more than the 4 cores" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("nodes", "profile", "advice"),
    [
        (257, 'setup = ["export HPCTRAIN_LAUNCHER=torch"]', "without MPI, 257 ranks make 98,688 connections"),
        (257, 'enter = "shifter"', "if they have no MPI"),
        (256, 'enter = "shifter"', ""),
        (257, "", ""),
    ],
)
def test_many_ranks_are_advised_to_use_mpi(dry_run, nodes, profile, advice):
    notes = dry_run(f"--nodes={nodes} -- loop.py", profile)[1]
    assert advice in notes
    assert bool(notes) == bool(advice)


@pytest.mark.parametrize("key", ["path", "test_path"])
@pytest.mark.parametrize("variable", ["SLURM_TMPDIR", "TMPDIR"])
def test_data_may_lie_where_only_the_job_knows(dry_run, monkeypatch, tmp_path, key, variable):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    Path("here.csv").write_text("a,label\n" + "1,0\n2,1\n" * 20)
    _, notes, script = dry_run(f"data.source=csv model.kind=mlp data.path=here.csv data.{key}=${variable}/a.csv")
    assert "when its set-up has run" in notes
    assert f"'data.{key}=${variable}/a.csv'" in script
