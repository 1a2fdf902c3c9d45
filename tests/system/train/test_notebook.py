"""`hpctrain.fit` in a real Jupyter kernel on loopback."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

TASK = """
import pathlib, signal, time, torch, hpctrain
class Pause(hpctrain.Callback):
    def on_step(self, run, model, metrics):
        if not run.stop_request:
            print("interrupt now", flush=True)
        while not run.stop_request:
            time.sleep(0.01)
class Line(hpctrain.Task):
    def model(self): return torch.nn.Linear(2, 1)
    def datasets(self): return [(x, x.sum()) for x in torch.randn(64, 2)], None
    def loss(self, outputs, batch): return (outputs[:, 0] - batch[1]) ** 2 * (1 / divisor)
    def callbacks(self): return callbacks
callbacks = []
divisor = 1
"""


@pytest.fixture
def cell(tmp_path, monkeypatch):
    """Runs a cell, checks the name of its exception, and returns what the notebook shows."""
    from jupyter_client.manager import start_new_kernel

    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    kernel, client = start_new_kernel(cwd=str(tmp_path))

    def run(code, error=None):
        shown = []

        def show(message):
            shown.append(message["content"].get("text", "") + message["content"].get("evalue", ""))
            if "interrupt now" in shown[-1]:
                kernel.interrupt_kernel()

        reply = client.execute_interactive(code, output_hook=show, timeout=120, stop_on_error=False)
        assert reply["content"].get("ename") == error, "".join(shown)
        return "".join(shown)

    yield run
    client.stop_channels()
    kernel.shutdown_kernel(now=True)


def test_a_task_of_a_cell_is_trained_interrupted_resumed_and_loaded(cell, tmp_path):
    cell(TASK)
    for _ in range(2):
        text = cell('whole = hpctrain.fit(Line(), "training.epochs=9")')
        assert text.count("completed: 9 of 9 steps") == 1
        assert "\x1b" not in text
    assert len([*tmp_path.glob("runs/line/2*")]) == 2
    cell("divisor = 0; hpctrain.fit(Line())", "ZeroDivisionError")
    cell('divisor = 1; hpctrain.fit(Line(), "training.epoch=1")', "SettingsError")
    text = cell('callbacks = [Pause()]; hpctrain.fit(Line(), "training.epochs=9")', "KeyboardInterrupt")
    cell("assert signal.getsignal(signal.SIGTERM) != signal.SIG_IGN")
    cell(TASK)
    assert "after step" in cell(f"resumed = hpctrain.fit(Line(), {text.partition('call fit() with ')[2]})")
    cell("assert torch.equal(hpctrain.load_model(resumed.dir).module.weight, whole.model.weight)")


@pytest.mark.parametrize("engine", ["numpy", "torch"])
def test_a_job_file_alone_is_trained_and_resumed_only_with_its_split(cell, tmp_path, engine):
    def write_table(num_sites):
        rows = (f"{row % 7},{row % num_sites},{row % 2}\n" for row in range(100))
        (tmp_path / "a.csv").write_text("x,site,label\n" + "".join(rows))

    write_table(5)
    (tmp_path / "job.toml").write_text(f'[data]\nsource="csv"\npath="a.csv"\n[model]\nkind="mlp"\nengine="{engine}"')
    fit = 'import hpctrain; hpctrain.fit("job.toml", "run.dir=run", "run.resume=auto", *"{}".split())'.format
    assert "1 of the 5 groups" in cell(fit("data.split=group data.split_column=site training.epochs=1 training.ema=.9"))
    assert "completed: 4 of 4" in cell(fit("training.epochs=2"))
    assert "split was group and is time" in cell(fit("data.split=time"), "SettingsError")
    write_table(10)
    assert "the held-out samples" in cell(fit("training.epochs=3"), "DataError")
    cell('assert len(hpctrain.load_model("run").predict([[1.0]])) == 1')
    assert "a task or a job file" in cell('hpctrain.fit("training.epochs=1")', "SettingsError")
