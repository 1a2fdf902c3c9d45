"""`evaluate` and `predict` under real launchers."""

import json
import re

import numpy as np
import pytest
from support.followed_jobs import requeued

pytestmark = pytest.mark.slow
SECONDS = 300.0  # on a very busy machine

# Once, it dies, or waits until a stop has been requested.
TASK = """
import os, signal, time, pathlib, torch, hpctrain
class Line(hpctrain.Task):
    def model(self):
        return torch.nn.Linear(1, 1)
    def datasets(self):
        return self.read_data(""), None
    def read_data(self, path):
        self.trouble = path
        return torch.utils.data.TensorDataset(torch.arange(1000.0)[:, None])
    def loss(self, outputs, batch):
        return outputs[:, 0].tanh() ** 2
    def prediction_columns(self, outputs, batch):
        first = int(batch[0][0, 0])
        marker = pathlib.Path(f"reached-{first}")
        if first == {"kill": 600, "wait": 0}[self.trouble] and not marker.exists():
            marker.touch()
            if self.trouble == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            while not signal.getsignal(signal.SIGUSR1).__self__:
                time.sleep(0.1)
        return batch[0][:, 0]
"""
PREDICT = ("predict", "run", "--out", "out", "--batch-size", "50", "--data")


@pytest.fixture
def trained(launch, tmp_path):
    (tmp_path / "line.py").write_text(TASK)
    settings = "task.factory=line:Line", "training.max_steps=1", "run.dir=run", "run.curves=false"
    assert launch("hpctrain", "train", *settings, cwd=tmp_path, timeout=SECONDS).returncode == 0
    return tmp_path


def assert_each_sample_once(folder):
    import pandas

    table = pandas.read_parquet(folder)
    assert table["index"].tolist() == table["prediction"].tolist() == [*range(1000)]
    assert (folder / "_SUCCESS").exists()


def test_the_commands_of_the_manual(launch, repository, tmp_path):
    import pandas
    from sklearn.metrics import roc_auc_score

    for name, rows in {"train": 2000, "test": 501}.items():
        wind, cloud, noise = np.random.default_rng(rows).normal(size=(3, rows))
        labels = np.where(cloud - wind + noise > 1, "wet", "dry")
        table = pandas.DataFrame({"day": range(rows), "wind": wind, "cloud": cloud, "label": labels})
        table.to_csv(tmp_path / f"{name}.csv", index=False)
    block = re.search(r"```sh\n(.*?)```", (repository / "docs/results.md").read_text(), re.DOTALL)[1]
    assert launch("sh", "-ec", block, cwd=tmp_path, timeout=SECONDS).returncode == 0
    auroc = roc_auc_score(labels == "wet", pandas.read_parquet(tmp_path / "predictions")["probability_wet"])
    assert json.loads((tmp_path / "scores.json").read_text())["auroc"] == pytest.approx(auroc)
    assert (tmp_path / "scores.png").read_bytes().startswith(b"\x89PNG")

    table.drop(columns="wind").to_csv(tmp_path / "test.csv", index=False)
    done = launch("hpctrain", "predict", "rain", "--data=test.csv", "--out=other", ranks=3, cwd=tmp_path)
    assert (done.returncode, done.stderr.count("hpctrain: "), (tmp_path / "other").exists()) == (2, 1, False)
    assert "wind" in done.stderr


def test_predict_says_how_many_samples_were_incomplete(launch, tmp_path):
    rows = [f"{row},{row % 7},{'pq'[row % 2]}" for row in range(40)]
    (tmp_path / "train.csv").write_text("\n".join(["a,b,label", *rows]))
    (tmp_path / "new.csv").write_text("\n".join(["a,b,label", ",1,p", *rows, "1,,q", ",,q"]))
    settings = "data.source=csv", "data.path=train.csv", "model.kind=mlp", "training.max_steps=1", "run.dir=run"
    assert launch("hpctrain", "train", *settings, "run.curves=false", cwd=tmp_path, timeout=SECONDS).returncode == 0
    for axis in ("data", "tensor"):
        options = "--data=new.csv", f"--out={axis}", "--batch-size=8", "data.missing=impute", f"parallel.{axis}=2"
        done = launch("hpctrain", "predict", "run", *options, ranks=2, cwd=tmp_path, timeout=SECONDS)
        assert done.returncode == 0
        assert (done.stdout + done.stderr).count("values are missing in 3 of 43 samples: the training means") == 1


def test_a_supervisor_restarts_a_killed_prediction(launch, trained):
    done = launch(
        "hpctrain", "supervise", "--ranks=2", "--", "hpctrain", *PREDICT, "kill", cwd=trained, timeout=SECONDS
    )
    assert done.returncode == 0
    assert "already has" in done.stdout
    assert_each_sample_once(trained / "out")


def test_a_submitted_prediction_is_requeued(start, launch, cluster, trained):
    how = {"env": cluster, "cwd": trained}
    submit = "hpctrain", "submit", "--ranks-per-node=2", "--time=10", "--follow", "--", "-m", "hpctrain"
    followed = start(*submit, *PREDICT, "wait", **how)
    followed.wait_until((trained / "reached-0").exists, "a prediction", SECONDS)
    job = re.search(r"submitted as job (\d+)", followed.stdout())[1]
    with requeued(followed, job, launch, **how):
        assert followed.process.poll() is None
    assert followed.finish(SECONDS).returncode == 0
    assert_each_sample_once(trained / "out")
    done = launch(*submit, "evaluate", "run", "--data=any", "--out=scores.json", timeout=SECONDS, **how)
    assert (done.returncode, json.loads((trained / "scores.json").read_text())["samples"]) == (0, 1000)
