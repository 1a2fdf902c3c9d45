"""Targets that may be interpreted wrongly: values taken for classes, and the reverse."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np

from hpctrain.base.notes import note_about, warning
from hpctrain.data.rows import Rows
from hpctrain.data.share import Share
from hpctrain.data.sources.csv_cells import is_missing
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.source import Source
from hpctrain.data.targets import Targets, is_number, spellings
from hpctrain.errors import DataError

MANY_CLASSES = 1000
"""From this number of different integer targets on, a note says that they may be values."""
SOME_CLASSES = 20
"""The same limit if there are not many more samples than classes. More of them may be refused."""
FEW_VALUES = 10
"""Up to this number of different real targets that are all integers, a note says that they may be classes."""
FIRST_TARGETS = 1000
"""Number of targets checked for notes on the values to predict."""
_MOST_VALUES = 2**21  # in these targets together, which may be large fields
FAR_FROM_ONE = 100
"""Values larger or smaller than 1 by this factor slow down training."""
_FEW_SAMPLES = 6  # so few may all differ by chance
_WITH_UNIT = re.compile(r"[<>~≈]?\s*[-+\N{MINUS SIGN}]?[0-9][0-9.,]*\s*[^0-9]+[23]?|[^0-9]+[0-9,]+\.[0-9]+")
_CLASS_NAME = re.compile(r"(.*[ _.-])?(labels?|class(es)?|category)([ _.-]?(id|idx|index))?", re.IGNORECASE)
_WIDE_STEP = 20  # between neighbouring targets; even a subset of the classes of ImageNet has smaller ones


def for_own_loss(message: str) -> str:
    """The message for a job whose `training.loss` is taken by a user's function."""
    message = message.replace("training.loss=mse", "training.loss_targets=values")
    return message.replace("training.loss=cross_entropy", "training.loss_targets=classes")


def check_classes(source: Source, targets: Targets, num_samples: int, *, has_own_loss: bool = False) -> None:
    """Raise DataError if the classes may as well be the values of a regression. For jobs that name neither."""
    worded = for_own_loss if has_own_loss else str
    if targets.classes is None or source.is_tokens or source.labels is not None or source.column_use is None:
        return
    name, count = source.column_use.target, targets.outputs
    if targets.classes.dtype.kind == "U":
        if count > SOME_CLASSES and (doubt := _doubt_on_words(targets.classes.tolist(), num_samples)):
            raise DataError(worded(f"{source.name}: {doubt}. If they are classes, set training.loss=cross_entropy"))
        return
    least, greatest = int(targets.classes[0]), int(targets.classes[-1])
    are_numbered = least in (0, 1) and greatest - least + 1 == count
    are_rare = _are_rare(count, num_samples) and not are_numbered
    if source.columns:  # the type of a column says little: a spreadsheet writes 300000.0 as 300000
        may_be_values = are_rare or (count > SOME_CLASSES and not (are_numbered and _CLASS_NAME.fullmatch(name)))
    else:
        may_be_values = count > SOME_CLASSES and greatest - least > _WIDE_STEP * count
    if may_be_values:
        raise DataError(
            f'{source.name}: the target "{name}" has {count:,} different whole numbers, from {least:,} to '
            + worded(f"{greatest:,}. Set training.loss=mse for values, or training.loss=cross_entropy for classes")
        )


def notes_on_targets(
    share: Share, train_rows: Rows, num_samples: int, targets: Targets, predicts: str, is_normalized: bool
) -> list[str]:
    """Notes on the classes of all `num_samples` training and test samples, or on the first values of this rank."""
    if targets.classes is None:
        notes = _on_values(share, train_rows, targets, predicts, is_normalized)
    elif targets.outputs == 1:
        notes = [warning("one-class", f'all targets are "{targets.classes[0]}": there is nothing to learn')]
    elif targets.classes.dtype.kind == "U":
        notes = _on_words(targets.classes.tolist(), num_samples, is_table=share.source.marks is not None)
    else:
        most = min(MANY_CLASSES, max(len(train_rows) // 2, SOME_CLASSES))
        are_many = targets.outputs > most or (share.source.labels is None and _are_rare(targets.outputs, num_samples))
        note = f"{targets.outputs:,} different whole numbers as targets, used as classes; for a regression set "
        notes = [f"{note}training.loss=mse"] if are_many and predicts == "auto" and not share.source.is_tokens else []
    return [note_about(share.source.name, note) for note in notes]


def _are_rare(num_classes: int, num_samples: int) -> bool:
    """Whether there is about one class for each sample."""
    return num_samples >= _FEW_SAMPLES and num_classes > max(num_samples / 2, _FEW_SAMPLES - 1)


def _on_words(words: list[str], num_samples: int, *, is_table: bool) -> list[str]:
    alike, gaps = spellings(words), [f'"{word}"' for word in words if is_missing(word)]
    notes: list[str] = []
    if alike:
        notes.append(warning("classes-alike", f"these classes may be the same, with different spelling: {alike}"))
    if gaps:
        advice = "leave them empty, or set data.missing_marks=everywhere" if is_table else "leave them empty"
        notes.append(
            warning("class-of-gaps", f"a class is called {' and '.join(gaps)}: if this marks missing labels, {advice}")
        )
    if doubt := _doubt_on_words(words, num_samples):
        notes.append(warning("targets-not-classes", doubt))
    return notes


def _doubt_on_words(words: list[str], num_samples: int) -> str:
    """Why these words may be no classes; empty if they seem to be."""
    no_numbers = [word for word in words if not is_number(word)]
    with_unit = [word for word in no_numbers if _WITH_UNIT.fullmatch(word)]
    are_rare = _are_rare(len(words), num_samples)
    count = f"{len(words):,} classes for {num_samples:,} samples"
    if 2 * len(with_unit) > len(words) and (are_rare or len(words) > FEW_VALUES):
        return (
            f'{count}: targets such as "{with_unit[0]}" are words, so each is a class; to predict values, write '
            "numbers without a unit"
        )
    if 0 < 2 * len(no_numbers) < len(words) - len(no_numbers):
        odd = shown([f'"{word}"' for word in no_numbers])
        return f"{count}: all are numbers except {odd}; correct that if the targets are values"
    if are_rare:
        return (
            f'{count}, such as "{words[0]}": a model cannot learn a class from one sample; check that data.target is '
            "not a name, a date or free text"
        )
    return ""


def _on_values(share: Share, train_rows: Rows, targets: Targets, predicts: str, is_normalized: bool) -> list[str]:
    num_checked = max(1, min(FIRST_TARGETS, _MOST_VALUES // max(targets.outputs, 1)))
    first = share.own(train_rows)[:num_checked]
    values = replace(targets, dtype=np.dtype(np.float64)).encode(share.read_targets(first))
    values = values[:, np.isfinite(values).all(axis=0)]  # without masked points
    distinct = np.unique(values)
    notes = []
    is_few = targets.outputs == 1 and 1 < len(distinct) <= FEW_VALUES < len(values)
    if predicts == "auto" and is_few and not (distinct % 1).any():
        listed = ", ".join(f"{value:g}" for value in distinct)
        notes.append(f"targets are real numbers ({listed}); for classes set training.loss=cross_entropy")
    is_one_hot = (
        targets.outputs > 1 and len(values) > 0 and np.isin(values, (0, 1)).all() and (values.sum(1) == 1).all()
    )
    if predicts == "auto" and is_one_hot:
        notes.append(
            f"each target is a single 1 among {targets.outputs} numbers, used as values; if these are classes "
            "(one-hot), save their numbers: targets.argmax(1)"
        )
    size = float(np.sqrt(np.square(values).mean())) if len(values) else 0.0
    if not is_normalized and size and not 1 / FAR_FROM_ONE <= size <= FAR_FROM_ONE:
        notes.append(
            f"values to predict are about {size:.1g}, but a model initially predicts numbers near 1: it learns "
            "faster with data.normalize_targets=standard"
        )
    return notes
