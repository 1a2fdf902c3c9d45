"""`hpctrain rehearse` for unchanged scripts."""

import re

import pytest
from support.rehearsal_server import rehearsal_server

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("rehearsed scripts")]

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
def rehearse(tmp_path_factory):
    with rehearsal_server(tmp_path_factory.mktemp("rehearsals"), "lightning", "transformers.trainer") as ask:
        yield lambda folder, *arguments: ask(folder, "--ranks", 2, "--steps", 9, "--", "train.py", *arguments)


def rows_of(report):
    return ", ".join(re.findall(r"(?m)^  .{21}(ran|same|expected|not compared|DIFFERENT|FAILED)  ", report))


@pytest.mark.parametrize(
    ("kind", "edit", "code", "results", "words"),
    [
        ("plain", "correct", 0, "ran, same, not compared, not compared", "9 steps on 2 ranks"),
        ("plain", "unseeded", 0, "ran, not compared, not compared, not compared", "has no seed"),
        ("plain", "idle", 2, "", "without a step of a torch optimizer"),
        ("lightning", "lost name", 0, "ran, same, not compared, not compared", "hpctrain saves nothing"),
        ("lightning", "unseeded", 1, "ran, DIFFERENT", "sets no seed"),
        (
            "lightning",
            "counter on two devices",
            1,
            "ran, same, DIFFERENT, not compared, not compared",
            "checkpoint lacks",
        ),
    ],
)
def test_the_rows_of_a_script(rehearse, tmp_path, kind, edit, code, results, words):
    text = SET_UP + SCRIPTS[kind]
    for old, new in EDITS[edit].items():
        text = text.replace(old, new)
    (tmp_path / "train.py").write_text(text)
    exit_code, report = rehearse(tmp_path)
    assert (exit_code, rows_of(report)) == (code, results)
    assert words in report


@pytest.mark.parametrize(
    ("kind", "old", "new", "results"),
    [
        ("lightning", "max_epochs=50", "max_epochs=2, log_every_n_steps=1", "ran, same, same, expected, expected"),
        (
            "transformers",
            "use_cpu=True",
            "use_cpu=True, save_steps=4, logging_steps=2",
            "ran, same, same, same, expected, expected",
        ),
    ],
)
def test_a_trainer_agrees_and_its_files_do_not_stay(rehearse, tmp_path, kind, old, new, results):
    (tmp_path / "train.py").write_text(SET_UP + SCRIPTS[kind].replace(old, new))
    code, report = rehearse(tmp_path)
    assert (code, rows_of(report)) == (0, results)
    assert "step 5 (end of an epoch)" in report
    assert "the ranks draw the same random numbers from the global generator of torch" in report
    assert not [*tmp_path.rglob("*.ckpt"), *tmp_path.rglob("checkpoint-*")]


WITH_OWN_SAVES = """
import os, signal, sys, torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(40, 3)
network = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizer = torch.optim.SGD(network.parameters(), lr=0.01, momentum=0.9)
os.makedirs("out", exist_ok=True)
start, path = 0, "out/last.pt"
if os.path.exists(path):
    start, weights, momentum = torch.load(path)
    network.load_state_dict(weights)
    optimizer.load_state_dict(momentum)
requests = []
for step in range(start, 100):
    optimizer.zero_grad()
    network(data[step % 10 :: 10]).square().mean().backward()
    optimizer.step()
    if step % 4 == 3 and torch.distributed.get_rank() == 0:
        torch.save((step + 1, network.state_dict(), optimizer.state_dict()), "out/last.pt")
    if requests:
        sys.exit(1)
"""
IN_HANDLER = {
    "requests = []": "requests = []; signal.signal(signal.SIGTERM, lambda *_: requests.append(0))",
    "step % 4 == 3": "requests",
}
NEVER_LOADS = {"os.path.exists(path)": "False"}


def write_plain_loop(folder, edits):
    text = WITH_OWN_SAVES
    for old, new in edits.items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    (folder / "train.py").write_text(text)


@pytest.mark.parametrize(
    ("edits", "code", "row"),
    [
        ({}, 0, r"same +bit for bit; stopped at step 5, goes on after step 4 \(1 step lost\)"),
        (IN_HANDLER, 0, r"same +bit for bit; stopped at step 3, goes on after step 3 \(0 steps lost\)"),
        ({"optimizer.load_state_dict(momentum)": ""}, 0, "inexact +stopped at step 5, goes on after step 4"),
        ({"manual_seed(0)": "seed()"}, 0, "ran +stopped at step 5, goes on after step 4"),
        ({"network.load_state_dict(weights)": ""}, 1, "FAILED +after the stop at step 5, it begins again"),
        (NEVER_LOADS | {"manual_seed(0)": "seed()"}, 1, "FAILED +after the stop at step 5, it begins again"),
        ({"start, 100": "start, 8", "step % 4 == 3": "step == 7"}, 1, "FAILED +it saves nothing before the last"),
    ],
)
def test_a_plain_loop_is_stopped_after_its_own_save(rehearse, tmp_path, edits, code, row):
    write_plain_loop(tmp_path, edits)
    exit_code, report = rehearse(tmp_path)
    assert exit_code == code
    assert re.search(f"stopped and resumed +{row}", report)
    assert not (tmp_path / "out").exists()


def test_a_real_save_is_put_back(rehearse, tmp_path):
    write_plain_loop(tmp_path, NEVER_LOADS)
    (tmp_path / "out").mkdir()
    (tmp_path / "out/last.pt").write_text("a week of work")
    assert rehearse(tmp_path)[0] == 1
    assert (tmp_path / "out/last.pt").read_text() == "a week of work"


@pytest.mark.parametrize("is_given", [False, True])
def test_the_argument_to_add_is_named_and_takes_only_the_newest_save_of_the_same_run(rehearse, tmp_path, is_given):
    parser = "import argparse; parser = argparse.ArgumentParser(); parser.add_argument('--resume', default='')"
    edits = {
        'start, path = 0, "out/last.pt"': f"{parser}\nstart, path = 0, parser.parse_args().resume",
        '"out/last.pt")\n': 'f"out/step_{step}.pt")\n',
    }
    write_plain_loop(tmp_path, edits)
    real = tmp_path / "out/step_999.pt"
    real.parent.mkdir()
    real.write_text("a week of work")
    argument = "--resume={newest:out/step_*.pt}"
    code, report = rehearse(tmp_path, *[argument] * is_given)
    assert code == (0 if is_given else 1), report
    assert ("bit for bit; stopped at step 5, goes on after step 4" if is_given else argument) in report
    assert [*real.parent.iterdir()] == [real]
