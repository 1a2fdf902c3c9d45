"""Writes the report of a study: an HTML page, a Markdown page, and the figures as files.

report.html        all in one file: styles and figures are in it, and nothing is fetched
report.md          the same words and tables; its figures are the files
figures/NAME.svg   and figures/NAME.png
tables/NAME.csv    and tables/NAME.tex: those for the form of a centre
"""

from __future__ import annotations

import html
import io
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpctrain.base import formatting
from hpctrain.base.plotting import drawable, glyphs_of_the_viewer, plain_matplotlib
from hpctrain.base.printable import one_line, printable
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import EnvironmentProblem, HpctrainError
from hpctrain.study.forecast import Scaling
from hpctrain.study.report import answer, form, markdown, proposal, tables
from hpctrain.study.report.caveats import caveats
from hpctrain.study.report.definitions import DEFINITIONS, OF_OWN_RUNS
from hpctrain.study.report.figures import Drawing, drawings
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.style import COLOURS, RC
from hpctrain.study.results import Remedy, Study
from hpctrain.version import __version__

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_DOTS_PER_INCH = 200  # resolution of a PNG, which is 1000 pixels wide
_NAMES = {colour.light: name for name, colour in COLOURS.items()}
_ID = re.compile(r'(\bid="|\bhref="#|url\(#)')


@dataclass(frozen=True)
class Drawn:
    """A figure for the pages: the fields of its `Drawing`, and the <svg> element."""

    section: str
    name: str
    caption: str
    svg: str


def write_report(study: Study, out: Path) -> None:
    """Write all files into the directory `out`, which is made if it is not there. Each is whole or as it was before.

    Raises EnvironmentProblem where matplotlib or jinja2 is not installed, and HpctrainError where a file cannot be
    written.
    """
    check_libraries()
    found = Findings.of(study)
    try:
        (out / "figures").mkdir(parents=True, exist_ok=True)
        with plain_matplotlib(RC):
            drawn = _write_figures(found, out / "figures")
        (out / "tables").mkdir(exist_ok=True)
        if not study.request:
            for name in ("request.csv", "request.tex"):
                (out / "tables" / name).unlink(missing_ok=True)
        for name, text in form.form_files(found):
            write_whole(out / "tables" / name, text.encode())
        content = _content(found, drawn)
        for name in ("report.html", "report.md"):
            write_whole(out / name, render(name, content).encode())
        _remove_other_mode(study, out)
    except OSError as error:
        raise HpctrainError(f"the report in {out} cannot be written: {error.strerror}") from error


def _remove_other_mode(study: Study, out: Path) -> None:
    """A script's mode shows only at its second size, so an earlier report may have had the other."""
    modes = {run.mode for run in study.runs}
    if not (study.own_communication or study.is_imported) or len(modes) != 1:
        return
    (mode,), (other,) = modes, {*Scaling} - modes
    for folder in ("figures", "tables"):
        for path in (out / folder).glob(f"*-{mode.value}.*"):
            path.with_stem(path.stem.removesuffix(mode.value) + other.value).unlink(missing_ok=True)


def check_libraries() -> None:
    """Raise EnvironmentProblem where one is missing: better before runs that take hours than after them."""
    try:
        import jinja2  # noqa: F401
        import matplotlib  # noqa: F401
    except ImportError as error:
        raise EnvironmentProblem(
            f'the report needs matplotlib and jinja2 ({error}): pip install "hpctrain[report]"'
        ) from error


def _write_figures(found: Findings, folder: Path) -> list[Drawn]:
    """An SVG has the names of variants in any script; a PNG only has the letters of the installed fonts."""
    in_svg = replace(found, names={variant: one_line(name) for variant, name in found.names.items()})
    in_png = replace(found, names={variant: drawable(name) for variant, name in found.names.items()})
    are_alike = in_svg.names == in_png.names
    drawn = []
    for drawing in drawings(in_svg):
        drawn.append(_write_svg(drawing, folder))
        if are_alike:
            drawing.figure.set_layout_engine(None)  # it stays as it is, and is not computed again
            _write_png(drawing, folder)
    for drawing in () if are_alike else drawings(in_png):
        _write_png(drawing, folder)
    return drawn


def _write_svg(drawing: Drawing, folder: Path) -> Drawn:
    drawn, svg = drawn_as_svg(drawing)
    write_whole(folder / f"{drawing.name}.svg", svg)
    return drawn


def drawn_as_svg(drawing: Drawing) -> tuple[Drawn, bytes]:
    """A figure for a page, and as the content of a file."""
    with glyphs_of_the_viewer():
        svg = _saved(drawing.figure, "svg", metadata={"Date": None, "Creator": None})
    description = one_line(f"{drawing.figure.get_suptitle()}. {drawing.caption}")
    return Drawn(drawing.section, drawing.name, drawing.caption, _inline(svg.decode(), drawing.name, description)), svg


def _write_png(drawing: Drawing, folder: Path) -> None:
    write_whole(folder / f"{drawing.name}.png", _saved(drawing.figure, "png", dpi=_DOTS_PER_INCH))


def _inline(svg: str, name: str, description: str) -> str:
    """The <svg> element of a file that matplotlib wrote.

    Args:
        svg: text of the file.
        name: of the figure; goes before every id, since figures on one page must not share any.
        description: description of the figure for screen readers.
    """
    element = svg[svg.index("<svg") :]
    element = re.sub(r"<metadata>.*?</metadata>\s*", "", element, flags=re.DOTALL)
    element = re.sub(r"<[^>]*>", lambda tag: _on_page(tag[0], name), element)  # between the tags are names of users
    element = re.sub(r'\s(?:width|height)="[\d.]+pt"', "", element, count=2)  # the page sets its width
    return element.replace("<svg", f'<svg role="img" aria-label="{html.escape(description)}"', 1)


def _on_page(tag: str, name: str) -> str:
    return re.sub(r"#[0-9a-f]{6}\b", lambda found: _by_name(found[0]), _ID.sub(rf"\g<1>{name}-", tag))


def _by_name(colour: str) -> str:
    return f"var(--{_NAMES[colour]})" if colour in _NAMES else colour


def _saved(figure: Figure, kind: str, **options: Any) -> bytes:
    file = io.BytesIO()
    figure.savefig(file, format=kind, **options)
    return file.getvalue()


def render(name: str, content: dict[str, Any]) -> str:
    """The text of the page of this name. Every value that its template writes is escaped, unless it is markup."""
    from jinja2 import Environment, PackageLoader, StrictUndefined
    from markupsafe import Markup, escape

    def as_text(text: str) -> str:
        return markdown.inline(text) if name.endswith(".md") else escape(printable(text))

    templates = Environment(
        loader=PackageLoader("hpctrain.study.report"),
        autoescape=True,  # so that macros return Markup
        finalize=lambda value: value if isinstance(value, Markup) else Markup(as_text(str(value))),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters["shell"] = lambda code: Markup(markdown.fenced(printable(code), "sh"))
    return templates.get_template(f"{name}.j2").render(content, colours=COLOURS, version=__version__)


def _title(found: Findings, remedy: Remedy) -> str:
    title = ", ".join(filter(None, [f"{remedy.mode.value.capitalize()} scaling", found.names[remedy.variant]]))
    return f"{title}: {remedy.cause}" if remedy.cause else title


def _content(found: Findings, drawn: list[Drawn]) -> dict[str, Any]:
    """The variables of the templates."""
    compared = [table for mode in found.modes if (table := tables.comparison(found, mode))]
    compared += [table for mode in found.modes for table in tables.compared_learning(found, mode)]
    return {
        "study": found.study,
        "question": answer.question(found),
        "period": formatting.period(found.study.began, found.study.ended),
        "answer": answer.answer(found),
        "caveats": [caveat.warning for caveat in caveats(found)],
        "form": list(form.form_tables(found).values()),
        "request": found.study.request and form.request_table(found.study.request),
        "key_numbers": answer.key_numbers(found),
        "paragraph": proposal.paragraph(found),
        "modes": [(mode.value, tables.of_mode(found, mode)) for mode in found.modes],
        "compared": compared,
        "paying": tables.paying(found) if found.forecasts else None,
        "forecasts": [tables.forecast(predicted) for predicted in found.forecasts],
        "forecast_notes": tables.forecast_notes(found),
        "remedies": [(_title(found, remedy), remedy) for remedy in found.study.remedies],
        "unfinished": tables.unfinished(found) if found.unfinished else None,
        "environment": tables.environment(found) if found.study.environment else None,
        "commands": list(dict.fromkeys(run.command for run in found.study.runs if run.command)),
        "definitions": DEFINITIONS if found.study.is_imported else DEFINITIONS | OF_OWN_RUNS,
        "drawn": drawn,
    }
