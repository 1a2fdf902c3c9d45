"""A stored run whose encoding was guessed asks for `data.encoding`, and continues with it.

guessed_encodings.zip has one table in two encodings. For each, it has a run of one epoch that 0.7.0 wrote without that
setting. The run's directory and its table are named after the encoding.
"""

import json
import shutil
from pathlib import Path

import pyarrow.parquet
import pytest


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
def test_the_setting_gives_the_bits_of_the_same_table_in_utf_8(encoding, launch, tmp_path):
    run, table = encoding, f"{encoding}.csv"
    evaluate = "evaluate", run, "--out", "scores.json"
    predict = "predict", run, "--data", table, "--out", "predictions"
    resume = "train", f"run.dir={run}", "run.resume=auto", "training.epochs=2"

    def results(folder, *settings):
        for command in (evaluate, predict, resume):
            done = launch("python", "-m", "hpctrain", *command, *settings, cwd=folder)
            assert done.returncode == 0, done.stderr
        return (
            json.loads((folder / "scores.json").read_text()) | {"origin": None},  # that has paths and settings
            pyarrow.parquet.read_table(folder / "predictions").to_pydict(),
            (folder / run / "checkpoints/step-00000008/model.safetensors").read_bytes(),
        )

    stored, converted = tmp_path / "stored", tmp_path / "converted"
    for folder in (stored, converted):
        shutil.unpack_archive(Path(__file__).with_name("guessed_encodings.zip"), folder)
    (converted / table).write_bytes((stored / table).read_bytes().decode(encoding).encode())

    for command in (evaluate, predict, resume):
        refused = launch("python", "-m", "hpctrain", *command, cwd=stored)
        assert refused.returncode == 2
        for words in (f"{table}, line 1 is not UTF-8 text", "set data.encoding", f'"{encoding}"', "a guessed encoding"):
            assert words in refused.stderr

    # The checkpoint has a fingerprint of the samples that 0.7.0 read, and a resume refuses other samples.
    assert results(stored, f"data.encoding={encoding}") == results(converted)

    # The resume has recorded the encoding, which must not garble new data.
    refused = launch("python", "-m", "hpctrain", "evaluate", run, "--data", str(converted / table), cwd=stored)
    assert (refused.returncode, "add data.encoding=utf-8" in refused.stderr) == (2, True)


def test_a_sweep_a_study_and_predictions_go_on_with_the_setting(launch, tmp_path):
    """Their records are made to look like those of a release that guessed the encoding."""
    (tmp_path / "t.csv").write_text("x,y\n" + "".join(f"{row % 7},{row % 2}\n" for row in range(200)))
    job = "data.source=csv data.path=t.csv model.kind=mlp model.engine=numpy run.curves=false"
    (tmp_path / "job.toml").write_text("")
    commands = (
        f"sweep job.toml {job} training.epochs=1 {{}} --over optimizer.lr=0.1 --ranks 1 --launcher local --out sweep",
        f"study job.toml {job} {{}} --ranks 1 --steps 12 --repeats 1 --out study",
        "predict {run} {} --data t.csv --out predictions",
    )
    for command in commands:
        for setting in ("", "data.encoding=cp1252"):
            run = next(tmp_path.glob("sweep/runs/*"), None)
            done = launch("python", "-m", "hpctrain", *command.format(setting, run=run).split(), cwd=tmp_path)
            assert done.returncode == 0, done.stderr
            assert "other settings" not in done.stdout
            for path in [*tmp_path.rglob("job.json"), *tmp_path.rglob("_predictions.json")]:
                record = json.loads(path.read_text())
                record.pop("code", None)
                path.write_text(json.dumps({**record, "format": 1}))
    assert len([*tmp_path.glob("sweep/runs/*")]) == 1
