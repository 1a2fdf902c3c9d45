"""Boxes, lines and text as SVG. matplotlib's files are several times larger, and change with its version."""

from html import escape
from math import atan2, degrees

WIDTH = 750  # that of a page's text, so a font size here is the one that the reader sees
INK = "#222222"
QUIET = "#666666"
FAINT = "#EEEEEE"
# Okabe and Ito's colours, which differ for any colour vision
BLUE = "#0072B2"
ORANGE = "#E69F00"
GREEN = "#009E73"
RED = "#D55E00"

Point = tuple[float, float]


def tint(colour: str, white: float) -> str:
    """The colour, mixed with this share of white."""
    return "#" + "".join(f"{round(part + white * (255 - part)):02X}" for part in bytes.fromhex(colour[1:]))


class Svg:
    """A picture on white, which is also legible on a dark page. Further keywords of methods are SVG's attributes."""

    def __init__(self, title: str, height: int, font: str = "Helvetica, Arial, sans-serif") -> None:
        self._lines = [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" '
            f'font-family="{font}" font-size="13" text-anchor="middle" fill="{INK}">',
            f"<title>{escape(title)}</title>",
        ]
        self.box(0, 0, WIDTH, height, "white")

    def add(self, tag: str, content: str = "", **attributes: object) -> None:
        words = [tag]
        for name, value in attributes.items():
            shown = f"{round(value, 1):g}" if isinstance(value, float) else value
            words.append(f'{name.replace("_", "-")}="{shown}"')
        end = f">{escape(content)}</{tag}>" if content else "/>"
        self._lines.append(f"<{' '.join(words)}{end}")

    def box(self, x: float, y: float, width: float, height: float, fill: str, **attributes: object) -> None:
        self.add("rect", x=x, y=y, width=width, height=height, fill=fill, **attributes)

    def text(self, x: float, y: float, text: str, **attributes: object) -> None:
        """Lines that are centred on x; y is the baseline of the first."""
        for number, line in enumerate(text.splitlines()):
            self.add("text", line, x=x, y=y + 16 * number, **attributes)

    def label(self, x: float, y: float, text: str, **attributes: object) -> None:
        """Lines that begin at x."""
        self.text(x, y, text, text_anchor="start", **attributes)

    def line(self, points: list[Point], colour: str, width: float = 1.5, **attributes: object) -> None:
        path = " ".join(f"{x:g},{y:g}" for x, y in points)
        self.add("polyline", points=path, fill="none", stroke=colour, stroke_width=width, **attributes)

    def arrow(self, start: Point, end: Point, colour: str, width: float = 1.5) -> None:
        """The tip lies 4 pixels beyond `end`, so that it covers the blunt end of the line."""
        self.line([start, end], colour, width)
        angle = degrees(atan2(end[1] - start[1], end[0] - start[0]))
        place = f"translate({end[0]:g} {end[1]:g}) rotate({angle:.0f})"
        self.add("path", d="M4 0L-4 -4.5V4.5Z", fill=colour, transform=place)

    def finish(self) -> bytes:
        return "\n".join([*self._lines, "</svg>\n"]).encode()
