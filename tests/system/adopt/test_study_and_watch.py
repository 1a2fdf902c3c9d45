"""`study` and `watch` for an unchanged script with its own loop."""

import csv
import json
import signal

import pytest

pytestmark = pytest.mark.slow

SECONDS = 400
# The ranks divide four batches of six samples, without a DataLoader.
LOOP = """
import os, time, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.compile(torch.nn.Linear(3, 1), backend="eager"))
optimizer = torch.optim.Adam(model.parameters())
if os.path.exists("last.pt"):
    optimizer.load_state_dict(torch.load("last.pt"))
for step in range(10_000):
    for _ in range(4 // int(os.environ["WORLD_SIZE"])):
        time.sleep(0.2 if os.environ["RANK"] == "1" else 0.02)
        model(torch.ones(6, 3)).sum().backward()
    optimizer.step()
    print("iteration", step)
    if step == 4 and os.environ["RANK"] == "0":
        torch.save(optimizer.state_dict(), "last.pt")
"""


def test_a_study_finds_the_samples_and_a_slow_rank(launch, tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    line = "hpctrain study --ranks 1,2 --repeats 1 --steps 12 --mode weak --out out -- loop.py"
    done = launch(*line.split(), cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 0
    assert "24 on 1 rank (4 forward passes on a rank) and 24 on 2 ranks (2 forward" in done.stdout
    assert "the script resumed" not in done.stdout  # the study has undone the file of its first run
    assert not (tmp_path / "last.pt").exists()
    assert "a model of its own" not in done.stdout
    rows = csv.DictReader((tmp_path / "out/results.csv").read_text().splitlines())
    names = ("mode", "steps", "slowest_rank", "bytes_sent")
    assert [[row[name] for name in names] for row in rows] == [["strong", "12", "", ""], ["strong", "12", "1", ""]]
    assert "a global batch of 24 samples" in (tmp_path / "out/tables/scaling-strong.tex").read_text()
    assert any(tmp_path.glob("out/figures/breakdown*"))
    assert "parts of steps profiled" in (tmp_path / "out/logs/weak-2-ranks-1.log").read_text()


EXCHANGES = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
kind, rank = sys.argv[1], dist.get_rank()
model = torch.nn.Linear(8, 8)
if kind != "pipeline":
    wrapped = torch.nn.parallel.DistributedDataParallel(model)  # but not called
optimizer = torch.optim.SGD(model.parameters(), 0.1)
torch.manual_seed(rank)
for step in range(1, 100):
    x = torch.randn(4, 8)
    optimizer.zero_grad()
    if kind == "pipeline" and rank == 1:
        dist.recv(x, 0)
    y = model(x)
    if kind == "pipeline" and rank == 0:
        dist.send(y.detach(), 1)
    loss = y.square().mean()
    loss.backward()
    optimizer.step()
    dist.all_reduce(loss.detach())
    if kind == "local SGD" and step % 12 == 0:  # in no profiled step
        for weight in model.parameters():
            dist.all_reduce(weight.data.div_(2))
"""


@pytest.mark.parametrize("kind", ["only the loss", "local SGD", "pipeline"])
def test_a_study_tells_ranks_that_exchange_no_gradients(launch, tmp_path, kind):
    (tmp_path / "loop.py").write_text(EXCHANGES)
    line = "hpctrain study --ranks 2 --repeats 1 --steps 20 --out out -- loop.py"
    done = launch(*line.split(), kind, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 0
    for text in (done.stdout, (tmp_path / "out/report.md").read_text()):
        assert ("a model of its own" in text) == (kind == "only the loss")
        assert "equal weights" not in text


# Each has epochs of 6 steps, and sleeps at their ends.
BEFORE_EPOCHS = """
import time, torch
data = [{"input": torch.ones(3)}] * 12
loader = torch.utils.data.DataLoader(data, 2, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters())
"""
EPOCHS = {
    "run": """
import hpctrain
with hpctrain.Run("loop") as run:
    run.track(model=model, optimizer=optimizer)
    loader = run.loader(data, batch_size=2)
    for epoch in run.epochs(9):
        for batch in loader:
            model(**batch).sum().backward()
            optimizer.step()
            run.step()
        time.sleep(1)
""",
    "lightning": """
import lightning
class Module(lightning.LightningModule):
    def training_step(self, batch):
        return self.model(**batch).sum()
    def configure_optimizers(self):
        return optimizer
    def on_train_epoch_end(self):
        time.sleep(1)
module = Module()
module.model = model
lightning.Trainer(max_epochs=9, logger=False, accelerator="cpu").fit(module, loader)
""",
    "transformers": """
import transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, model, batch, **_):
        return model(**batch).sum()
    def save_model(self, *args, **kwargs):
        time.sleep(1)
        super().save_model(*args, **kwargs)
options = dict(per_device_train_batch_size=2, num_train_epochs=9, save_strategy="epoch", report_to=[], use_cpu=True)
Trainer(model, transformers.TrainingArguments("saves", **options), train_dataset=data).train()
""",
}


@pytest.mark.parametrize("kind", EPOCHS)
def test_a_study_finds_the_ends_of_epochs(launch, tmp_path, kind):
    (tmp_path / "loop.py").write_text(BEFORE_EPOCHS + EPOCHS[kind])
    line = "hpctrain study --ranks 1 --repeats 1 --steps 16 --out out -- loop.py"
    assert launch(*line.split(), cwd=tmp_path, timeout=SECONDS).returncode == 0
    ends = json.loads((tmp_path / "out/runs/strong-1-ranks-1/summary.json").read_text())["pauses"]["epoch_ends"]
    rows = [-10, -4] if kind == "run" else [-5]  # of an unchanged script, steps 12 to 16 are profiled
    assert (ends["count"], ends["steps_per_epoch"], ends["rows"]) == (len(rows), 6, rows)
    assert ends["seconds"] >= len(rows)


def test_watch_follows_a_script_through_stops(start, launch, tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    line = "hpctrain supervise --ranks 1 run.dir=run run.resume=auto run.log_every=7 -- loop.py"

    def watch():
        return launch("hpctrain", "watch", "--once", "run", cwd=tmp_path, timeout=SECONDS).stdout

    def start_and_stop():
        running = start(*line.split(), cwd=tmp_path)
        running.wait_until(lambda: "iteration 9" in running.stdout(), "the 10th step", SECONDS)
        screen = watch()
        assert "loop  running" in screen
        assert "not measured" in screen
        assert not any(word in screen for word in (" 0%", "100%", "nan", "samples/s", "has sent"))
        running.process.send_signal(signal.SIGUSR1)
        assert running.finish(SECONDS).returncode == 75
        assert f"preempted  step {json.loads((tmp_path / 'run/summary.json').read_text())['steps']:,}" in watch()

    start_and_stop()
    start_and_stop()
