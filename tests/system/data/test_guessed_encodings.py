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
