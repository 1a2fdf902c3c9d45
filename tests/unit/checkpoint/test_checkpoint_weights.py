"""The weights of a checkpoint of Lightning are read only in the format whose layout is known."""

from hpctrain.checkpoint import weights
from hpctrain.checkpoint.__main__ import main


def test_records_of_another_format_are_refused(repository, tmp_path, monkeypatch, capsys):
    stored = repository / "tests/system/adopt/lightning_format_1/step-00000002"
    assert main(["export", str(stored), str(tmp_path / "known.safetensors")]) == 0
    monkeypatch.setattr(weights, "_LIGHTNING_FORMAT", 0)
    assert main(["export", str(stored), str(tmp_path / "newer.safetensors")]) == 2
    assert "has format 1, but this version of hpctrain reads format 0" in capsys.readouterr().err
    assert not (tmp_path / "newer.safetensors").exists()
