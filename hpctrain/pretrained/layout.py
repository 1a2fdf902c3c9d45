"""`RecordLayout`: how a run reads records. Its checkpoints keep that, and new data are read in the same way."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace


@dataclass(frozen=True)
class RecordLayout:
    """The layout of one corpus.

    Attributes:
        text, target: the names of the fields; `target` may be empty.
        form: for causal_lm, "text", "prompt", "chat" or "alpaca".
        has_generation_prompt: whether the template's generation prompt precedes the answers of a whole chat too.
    """

    text: str
    target: str
    form: str = ""
    has_generation_prompt: bool = True


def main_layout(learned: Sequence[RecordLayout]) -> RecordLayout:
    """Return the layout for a prompt that could belong to any corpus of a mix: the first one with answers."""
    return next((layout for layout in learned if layout.form != "text"), learned[0])


def layout_for(
    fields: Collection[str], usual: RecordLayout, learned: Sequence[RecordLayout], *, text: str, target: str
) -> RecordLayout:
    """Return the layout of a new record. A field that was learned comes before the one that its name suggests.

    `usual`: the layout for a run without `learned` ones. `text`, `target`: the settings, which come first.
    """
    if not learned:
        return usual
    wanted = [text] if text else fields
    fitting = [layout for layout in learned if layout.text in wanted]
    if fitting:
        layout = main_layout(fitting)
    else:
        layout = main_layout(learned)
        layout = replace(layout, text=usual.text)
    if target or (layout.target not in fields and usual.target in fields and layout.text == usual.text):
        return replace(layout, target=usual.target)
    return layout
