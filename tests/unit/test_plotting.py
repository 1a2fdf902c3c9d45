"""Names are drawn as they are, with any matplotlibrc."""

from __future__ import annotations

import warnings
from pathlib import Path

import matplotlib
import pytest
from matplotlib.font_manager import fontManager

from hpctrain.base.plotting import drawable, plain_matplotlib
from hpctrain.run.reporters.picture import new_figure, write_picture


@pytest.fixture(autouse=True)
def only_the_fonts_of_matplotlib(monkeypatch: pytest.MonkeyPatch) -> None:
    own = [font for font in fontManager.ttflist if font.fname.startswith(matplotlib.get_data_path())]
    monkeypatch.setattr(fontManager, "ttflist", own)


def test_letters_without_a_font_are_escaped() -> None:
    with plain_matplotlib():
        assert drawable("Größe_µm [λ] $x$ 温\x1b\udcff") == r"Größe_µm [λ] $x$ \u6e29\x1b\xff"


def test_another_font_gives_the_letters_that_it_has() -> None:
    with plain_matplotlib():
        assert drawable("⌒") == "⌒"
        assert matplotlib.rcParams["font.family"] == ["sans-serif", "DejaVu Sans Mono"]


def test_a_picture_is_the_same_with_any_settings_of_the_user(tmp_path: Path) -> None:
    notes: list[str] = []
    own = {"text.usetex": True, "font.family": "no such font", "savefig.bbox": "tight"}
    for name, settings in {"plain.png": {}, "own.png": own}.items():
        with matplotlib.rc_context(settings), warnings.catch_warnings(action="error"):
            write_picture(tmp_path / name, lambda: new_figure(3, 1, "usd_$_vs_$ 温\x1b\udcff"), notes.append)
            assert matplotlib.rcParams["text.usetex"] == bool(settings)
    assert notes == []
    assert (tmp_path / "plain.png").read_bytes() == (tmp_path / "own.png").read_bytes()
