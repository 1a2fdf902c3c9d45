"""`python -m hpctrain.checkpoint` says what a person needs to know, and its exit code says it to a script."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from alone import write
from safetensors.torch import load_file

from hpctrain.checkpoint.__main__ import main

STATE = {"world_size": 3, "strategy": "all_reduce", "seed": 7}


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    for step in (0, 100, 200):
        write(tmp_path / "checkpoints", step, {"model": {"w": np.full((50, 20), step, np.float32)}}, STATE)
    return tmp_path


def lines_of(capsys: pytest.CaptureFixture[str], *arguments: object, code: int = 0) -> list[str]:
    assert main([str(argument) for argument in arguments]) == code
    return capsys.readouterr().out.splitlines()


@pytest.mark.parametrize(("command", "word"), [("list", "complete"), ("verify", "whole")])
def test_a_whole_run(run_dir: Path, capsys: pytest.CaptureFixture[str], command: str, word: str) -> None:
    for path in (run_dir, run_dir / "checkpoints"):
        lines = lines_of(capsys, command, path)
        assert [line.split()[0] for line in lines] == ["step", "0", "100", "200"]
        assert all(line.split()[-1] == word and "all_reduce, 3 ranks" in line for line in lines[1:])


def test_a_path_without_a_command_is_verified(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert lines_of(capsys, run_dir) == lines_of(capsys, "verify", run_dir)


def test_one_cut_short(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    damaged = run_dir / "checkpoints" / "step-00000200"
    (damaged / "model.safetensors").write_bytes(b"")
    for command in ("list", "verify"):
        lines = lines_of(capsys, command, run_dir, code=1)
        assert [line.split()[-1] for line in lines[1:4]] in (
            ["complete"] * 2 + ["DAMAGED"],
            ["whole"] * 2 + ["DAMAGED"],
        )
        assert "model.safetensors is damaged: it has 0 bytes of 4," in lines[4]
        lines_of(capsys, command, damaged, code=1)
        lines_of(capsys, command, run_dir / "checkpoints" / "step-00000100")


def test_a_flipped_bit_is_for_verify(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = run_dir / "checkpoints" / "step-00000200" / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-1] + b"\x01")
    lines_of(capsys, "list", run_dir)
    assert "its SHA-256 differs from the manifest" in lines_of(capsys, "verify", run_dir, code=1)[-1]
    assert main(["export", str(run_dir), str(run_dir / "out.safetensors")]) == 1
    assert "its SHA-256 differs from the manifest" in capsys.readouterr().err
    assert not (run_dir / "out.safetensors").exists()


def test_what_the_newest_holds(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = "\n".join(lines_of(capsys, "show", run_dir))
    assert "step 200" in text
    for words in (["seed", "7"], ["model/w", "float32", "50 x 20", "4,000", "1"]):
        assert words[-1] in text.split(words[0])[1]
        assert all(word in text for word in words)


def test_torch_loads_what_is_exported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Also numbers, empty arrays and whole numbers."""
    module = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Embedding(0, 2))
    arrays = {name: tensor.numpy() for name, tensor in module.state_dict().items()}
    write(tmp_path, 5, {"model": arrays, "optimizer": {"0.weight/step": np.float32(5)}}, {})
    (line,) = lines_of(capsys, "export", tmp_path, tmp_path / "out.safetensors")
    assert line.endswith("out.safetensors: 8 arrays of the model after step 5")
    plain = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Embedding(0, 2))
    plain.load_state_dict(load_file(tmp_path / "out.safetensors"))
    for found, expected in zip(plain.state_dict().values(), module.state_dict().values(), strict=True):
        assert torch.equal(found, expected)


@pytest.mark.parametrize(("flags", "value"), [((), 25), (("--best",), 15), (("--best", "--no-ema"), 10)])
def test_export_takes_the_best_and_the_average(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: tuple[str, ...], value: int
) -> None:
    for step in (10, 20):
        arrays = {"model": {"w": np.full(2, step), "count": np.ones(1)}, "ema": {"w": np.full(2, step + 5)}}
        folder = Path(write(tmp_path, step, arrays, {})).parent
    (folder / "best.json").write_text(
        '{"format": 1, "metric": "test_loss", "mode": "min", "value": 0.5, "step": 10, "is_extra": false, '
        '"previous": null}'
    )
    (line,) = lines_of(capsys, "export", tmp_path, tmp_path / "out.safetensors", *flags)
    found = {name: tensor.tolist() for name, tensor in load_file(tmp_path / "out.safetensors").items()}
    assert (found, "EMA" in line) == ({"w": [value] * 2, "count": [1]}, "--no-ema" not in flags)


def test_bad_input(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (run_dir / "empty").mkdir()
    (run_dir / "there").write_text("")
    for arguments, code, words in (
        (["list", run_dir / "nowhere"], 2, "nowhere does not exist"),
        (["list", run_dir / "empty"], 1, "there is no checkpoint in"),
        (["show", run_dir / "there"], 1, "there is no checkpoint in"),
        (["export", run_dir, run_dir / "there"], 2, "there already exists: use another name"),
        (["export", run_dir, run_dir / "no" / "out"], 1, "No such file or directory"),
        (["export", run_dir / "empty", run_dir / "out"], 1, "there is no checkpoint in"),
    ):
        assert main([str(argument) for argument in arguments]) == code
        told = capsys.readouterr()
        assert words in told.err
        assert told.err.count("\n") == 1
        assert not told.out
    for arguments in ([], ["list", "a", "b"], ["export", str(run_dir)], ["list"]):
        with pytest.raises(SystemExit) as stop:
            main(arguments)
        assert stop.value.code == 2


def test_help_imports_no_numpy() -> None:
    program = (
        "import sys; from hpctrain.checkpoint.__main__ import main\n"
        "try: main(['--help'])\nfinally: assert 'numpy' not in sys.modules"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True).returncode == 0
