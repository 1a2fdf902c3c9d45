"""Each cause of lost efficiency is planted in real runs, and the report must name it."""

import sys

import pytest

from hpctrain.study.runs.collect import collect
from hpctrain.study.runs.study_plan import read_plan

# Sleeps make the causes, so that other work on the machine matters little.
TASK = """
import os, time, torch, hpctrain
RANK, RANKS = (int(os.environ[f"OMPI_COMM_WORLD_{name}"]) for name in ("RANK", "SIZE"))

class Data(torch.utils.data.Dataset):
    def __init__(self, seconds):
        self.seconds = seconds
    def __len__(self):
        return 1000
    def __getitem__(self, index):
        time.sleep(self.seconds)
        return torch.ones(2)

class Planted(hpctrain.Task):
    def __init__(self, cause):
        self.cause = cause
    def model(self):
        return torch.nn.Linear(2, 4_000_000 if self.cause == "communication" else 1)
    def datasets(self):
        return Data(0.02 * RANKS**2 * (self.cause == "reading")), None
    def step(self, model, batch):
        time.sleep(0.15 if self.cause == "a slow rank" and RANK == 1 else 0.05)
        return batch @ model.weight[0] + model.bias[0]
"""
SLOW_LINK = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
SLOW_LINK |= {f"OMPI_MCA_btl_tcp_{name}": "4096" for name in ("eager_limit", "max_send_size")} | {
    "OMPI_MCA_btl_tcp_flags": "send"
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "mode", "remedy"),
    [
        ("reading", "weak", "data.workers=0,4"),
        ("communication", "weak", "training.batch_per_rank=2,8"),
        ("a slow rank", "weak", "parallel.consistency=asynchronous"),
        ("too small a batch", "strong", "training.batch_size=2,8"),
    ],
    ids=["reading", "communication", "a slow rank", "too small a batch"],
)
def test_a_planted_cause_is_named_with_a_command_that_works(launch, tmp_path, cause, mode, remedy):
    (tmp_path / "planted.py").write_text(TASK)
    job = f'[task]\nfactory = "planted:Planted"\noptions = {{cause = "{cause}"}}\n[training]\nbatch_size = 2\n'
    (tmp_path / "job.toml").write_text(job)
    words = f"job.toml optimizer.name=sgd run.curves=false --ranks 1,2 --mode {mode} --repeats 1 --steps 16 --out out"
    how = {"cwd": tmp_path, "timeout": 300}
    if cause == "communication":
        words += " parallel.gradient_sync=replicated comm.algorithm=native"
        how["env"] = SLOW_LINK
    done = launch(sys.executable, "-m", "hpctrain.study", *words.split(), **how)
    assert done.returncode == 0
    (found,) = collect(read_plan(tmp_path / "out"), tmp_path / "out").remedies
    print(found)
    assert found.cause == cause, found.text
    assert ("Rank 1 on " in found.text) == (cause == "a slow rank")
    assert remedy in found.command
    assert found.command in (tmp_path / "out/report.md").read_text()
    planned = launch("sh", "-c", f"{found.command} --dry-run", timeout=300)
    assert (planned.returncode, planned.stdout.count("hpctrain.train")) == (0, 4)
