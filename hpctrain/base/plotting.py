"""Plotting with matplotlib such that names of users are drawn as they are, whatever the user's matplotlibrc says."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from hpctrain.base.printable import escaped, one_line

_FONT = "DejaVu Sans"  # comes with matplotlib

# With a read-only home, matplotlib takes a temporary folder, which serves as well, but complains in every run.
logging.getLogger("matplotlib").addFilter(lambda record: record.funcName != "_get_config_or_cache_dir")


@contextmanager
def plain_matplotlib(settings: Mapping[str, Any] | None = None) -> Iterator[None]:
    """Make and save figures in this context: it has matplotlib's defaults and `settings`, and `$` is a dollar sign.

    Raises ImportError without matplotlib.
    """
    import matplotlib

    with matplotlib.rc_context():
        matplotlib.rcdefaults()
        matplotlib.rcParams["text.parse_math"] = False
        matplotlib.rcParams.update(settings or {})  # type: ignore[arg-type]
        yield


@contextmanager
def glyphs_of_the_viewer() -> Iterator[None]:
    """A context for saving an SVG with text: its viewer draws the letters, so missing ones need no warning."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing|Matplotlib currently does not support")
        yield


def drawable(text: str) -> str:
    """The text as one line, with escapes for letters that no installed font has: boxes would all look alike.

    Call it in `plain_matplotlib`, to whose fonts it adds those that the text needs.
    """
    import matplotlib

    line = one_line(text)
    missing = {letter for letter in line if not letter.isascii()}
    for family, path in _fonts() if missing else ():
        if found := _letters_in(path, missing):
            missing -= found
            families = matplotlib.rcParams["font.family"]
            if family not in (_FONT, *families):
                matplotlib.rcParams["font.family"] = [*families, family]
        if not missing:
            break
    return "".join(escaped(letter) if letter in missing else letter for letter in line)


def _fonts() -> Iterator[tuple[str, str]]:
    """Family and file of the installed regular fonts, matplotlib's own first."""
    from matplotlib.font_manager import fontManager

    regular = [font for font in fontManager.ttflist if (font.style, font.weight) == ("normal", 400)]
    for font in sorted(regular, key=lambda font: (font.name != _FONT, "Sans" not in font.name, font.name)):
        if not font.name.startswith(("Last Resort", "cm", "STIX")):  # boxes for everything; symbols of formulas
            yield font.name, font.fname


def _letters_in(path: str, letters: Iterable[str]) -> set[str]:
    from matplotlib.ft2font import FT2Font

    with suppress(OSError, RuntimeError):  # matplotlib's list of fonts may be of another node
        font = FT2Font(path)
        return {letter for letter in letters if font.get_char_index(ord(letter))}
    return set()
