"""A stored backup of format 3, with a checkpoint of format 5 and its frozen base."""

from itertools import combinations
from pathlib import Path

import numpy as np
import pytest

from hpctrain.checkpoint import manifest, reader
from hpctrain.checkpoint.__main__ import main
from hpctrain.comm.solo import Solo


@pytest.fixture
def run(tmp_path: Path) -> Path:
    place = Path(__file__).with_name("format_3")
    folder = str(next(place.glob("*/*")).relative_to(place))
    assert main(["restore", str(place), str(tmp_path / "run"), "--run", folder]) == 0
    return tmp_path / "run"


def test_any_part_of_a_joined_array_is_read(run: Path) -> None:
    checkpoint = reader.read(run / "checkpoints/step-00000007", Solo())
    assert checkpoint.names("model") == ["w", "frozen"]
    for start, stop in combinations(range(5), 2):
        box = slice(start, stop), slice(1, 3)
        assert checkpoint.read("model/frozen", box).tolist() == np.arange(12).reshape(4, 3)[box].tolist()


def test_the_link_of_the_message_leads_to_a_moved_base(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    base = next(run.glob("base-*"))
    moved = base.rename(run.parent / "moved")
    assert main(["verify", str(run)]) == 2
    assert f"ln -s /PATH/OF/COPY {base}" in capsys.readouterr().err
    base.symlink_to(moved)
    assert main(["verify", str(run)]) == 0
    (moved / "config.json").write_text('{"edited": true}')
    assert main(["verify", str(run)]) == 2
    assert "config.json has another SHA-256" in capsys.readouterr().err


def test_releases_that_know_no_base_refuse_it(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manifest, "READ_FORMATS", (1, 2, 3, 4))
    assert main(["export", str(run), str(run / "model.safetensors")]) == 1
