"""`hpctrain rehearse` for unchanged scripts."""

import json
import re
import sys
from itertools import count
from pathlib import Path

import pytest
from support.launches import Launched, launch_environment

pytestmark = pytest.mark.slow

SET_UP = """
import os, torch
torch.manual_seed(0)
data = torch.randn(40, 3)
network = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
calls = []
def loss_of(inputs):
    calls.append(0)
    return network(inputs).square().mean()
"""
SCRIPTS = {
    "plain": """
torch.distributed.init_process_group("gloo")
network = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.Adam(network.parameters())
for _ in range(100):
    loss_of(data).backward()
    optimizer.step()
""",
    "lightning": """
import lightning
class Model(lightning.LightningModule):
    def training_step(self, batch):
        return loss_of(batch)
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())
model = Model()
model.network = network
trainer = lightning.Trainer(accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), max_epochs=50)
trainer.fit(model, torch.utils.data.DataLoader(data, 4, shuffle=True))
""",
    "transformers": """
from transformers import Trainer, TrainingArguments
class Model(torch.nn.Module):
    def forward(self, inputs):
        return {"loss": loss_of(inputs)}
model = Model()
model.network = network
arguments = TrainingArguments("output", per_device_train_batch_size=4, num_train_epochs=50, use_cpu=True)
Trainer(model, arguments, train_dataset=[{"inputs": row} for row in data]).train()
""",
}
EDITS = {
    "correct": {},
    "unseeded": {"manual_seed(0)": "seed()"},
    "lost name": {
        "model = Model()": "del lightning.pytorch.loops._FitLoop.__base__.state_dict\nmodel = Model()",
        "max_epochs=50": "max_epochs=50, enable_checkpointing=False",
    },
    "idle": {"range(100)": "()"},
    "counter on two devices": {".mean()": ".mean() * len(calls)", 'int(os.environ["WORLD_SIZE"])': "2"},
}


@pytest.fixture(scope="module")
def rehearse(repository, tmp_path_factory):
    requests = tmp_path_factory.mktemp("rehearsals")
    program = repository / "tests/support/programs/forked_rehearsals.py"
    command = [sys.executable, str(program), str(requests), "lightning", "transformers.trainer"]
    server = Launched(command, launch_environment(Path(sys.prefix), {"OMP_NUM_THREADS": "1"}), requests)
    numbers = count()

    def rehearse(folder):
        answer = requests / f"{next(numbers)}.answer"
        (requests / "new").write_text(json.dumps([str(folder), "--ranks", "2", "--steps", "9", "--", "train.py"]))
        (requests / "new").rename(answer.with_suffix(".request"))
        server.wait_until(answer.exists, "the end of the rehearsal", 600)
        return json.loads(answer.read_text())

    yield rehearse
    server.kill()


@pytest.mark.parametrize(
    ("kind", "edit", "code", "results", "words"),
    [
        ("plain", "correct", 0, "ran, same, not compared, not compared", "9 steps on 2 ranks"),
        ("plain", "unseeded", 0, "ran, not compared, not compared, not compared", "has no seed"),
        ("plain", "idle", 2, "", "without a step of a torch optimizer"),
        ("lightning", "correct", 0, "ran, same, same, expected", "step 5 (end of an epoch)"),
        ("lightning", "lost name", 0, "ran, same, not compared, not compared", "hpctrain saves nothing"),
        ("lightning", "unseeded", 1, "ran, DIFFERENT", "sets no seed"),
        ("lightning", "counter on two devices", 1, "ran, same, DIFFERENT, not compared", "checkpoint lacks"),
        ("transformers", "correct", 0, "ran, same, same, expected", "step 5 (end of an epoch)"),
    ],
)
def test_the_rows_of_a_script(rehearse, tmp_path, kind, edit, code, results, words):
    text = SET_UP + SCRIPTS[kind]
    for old, new in EDITS[edit].items():
        text = text.replace(old, new)
    (tmp_path / "train.py").write_text(text)
    exit_code, report = rehearse(tmp_path)
    print(report)
    rows = re.findall(r"(?m)^  .{21}(ran|same|expected|not compared|DIFFERENT|FAILED)  ", report)
    assert (exit_code, ", ".join(rows)) == (code, results)
    assert words in report
