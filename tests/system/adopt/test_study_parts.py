"""The parts of a step, and run.profile, in real launches of unchanged scripts."""

import csv
import json

import pytest

pytestmark = pytest.mark.slow

# Sleeps make the causes: 50 ms of reading, 100 of computing, and 200 more on rank 1.
MODEL = """
import os, time, torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
RANK = int(os.environ["RANK"])
class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 1000
    def __getitem__(self, index):
        time.sleep(0.05)
        return {"x": torch.ones(3)}
class Model(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.1 + 0.2 * RANK)
        return {"loss": super().forward(x).sum()}
model, loader = Model(3, 2), torch.utils.data.DataLoader(Data())
def loop(model, steps=1000):
    optimizer = torch.optim.SGD(model.parameters())
    for _, batch in zip(range(steps), loader):
        model(batch["x"])["loss"].backward()
        optimizer.step()
"""
SCRIPTS = {
    "groups": """
import hpctrain.compat.torch_distributed
dist.init_process_group("hpctrain")
model.register_forward_hook(lambda *_, group=dist.new_group(): dist.barrier(group))
loop(DistributedDataParallel(model))
""",
    "fsdp2": """
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
loop(fully_shard(model))
""",
    "trainer": """
from transformers import Trainer, TrainingArguments
arguments = TrainingArguments("own", per_device_train_batch_size=1, use_cpu=True, ddp_backend="gloo", report_to=[])
Trainer(model, arguments, train_dataset=Data()).train()
""",
}


def study(launch, folder, script):
    (folder / "train.py").write_text(MODEL + script)
    line = "hpctrain study --ranks 2 --repeats 1 --steps 15 --out out -- train.py"
    assert launch(*line.split(), cwd=folder, timeout=400).returncode == 0
    (row,) = csv.DictReader((folder / "out/results.csv").read_text().splitlines())
    return row


@pytest.mark.parametrize("kind", SCRIPTS)
def test_a_slow_rank_is_named(launch, tmp_path, kind):
    row = study(launch, tmp_path, SCRIPTS[kind])
    assert (row["slowest_rank"], row["slowest_part"]) == ("1", "compute")
    assert all(float(row[part]) > 0 for part in ("data", "compute", "communication", "waiting"))


LATE_LOCAL_STEPS = """
import hpctrain
hpctrain.init()
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters())
hpctrain.distribute(model, optimizer, strategy="local_sgd", sync_every=4)
time.sleep(0 if RANK else 10)
for _ in range(1000):
    model(torch.ones(2, 3)).sum().backward()
    optimizer.step()
"""


@pytest.mark.parametrize(
    ("script", "more"),
    [(LATE_LOCAL_STEPS, {}), ("loop(model, 11 if RANK else 1000)", {"compute": ""})],
    ids=["one begins late", "one ends early"],
)
def test_ranks_need_not_step_together(launch, tmp_path, script, more):
    assert study(launch, tmp_path, script).items() >= {"status": "completed", **more}.items()


@pytest.mark.parametrize(
    "command", ["supervise --ranks 1 {} -- train.py", "train model.engine=torch training.max_steps=3 {}"]
)
def test_the_first_steps_are_profiled(launch, tmp_path, command):
    (tmp_path / "train.py").write_text(MODEL + "loop(model, 3)")
    words = command.format("run.dir=run run.profile=1:2").split()
    assert launch("hpctrain", *words, cwd=tmp_path, timeout=400).returncode == 0
    events = json.loads((tmp_path / "run/profile/rank-0.json").read_text())["traceEvents"]
    ends = [event["ts"] for event in events if event["name"].startswith("end of step")]
    assert len(ends) == 2
    assert any("Backward" in event["name"] and event["ts"] < ends[0] for event in events)
