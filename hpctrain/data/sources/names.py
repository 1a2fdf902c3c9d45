"""Selects columns and arrays by name."""

from __future__ import annotations

import difflib
import json
from collections.abc import Collection, Container, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from unicodedata import normalize

from hpctrain.base.formatting import names_in
from hpctrain.base.printable import one_line, shell_line
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.source import ColumnUse, SourceOptions
from hpctrain.errors import DataError

TARGET_NAMES = ("label", "y", "labels", "target")
_SHOWN_NAMES = 12


class Names:
    """The names of the columns or arrays of a file. A look-up takes constant time, as there may be 100,000."""

    def __init__(self, names: Iterable[str], what: str, where: Place) -> None:
        """`what` they name ("column") and `where` they are, for messages."""
        self.places = {name: place for place, name in enumerate(dict.fromkeys(names))}
        self.what, self.where = what, where

    def __contains__(self, name: object) -> bool:
        return _key(str(name)) in self._by_key

    def pick(self, name: str, advice: str = "") -> str:
        """The name as the file spells it, which may be in another case.

        Raises DataError with the most similar name if there is none.
        """
        if name in self.places:
            return name
        if len(alike := self._by_key.get(_key(name), [])) == 1:
            return alike[0]
        near = alike or difflib.get_close_matches(name, self.places, n=1)
        nearest = f'; the nearest is "{near[0]}"' if near else ""
        raise DataError(
            f'{self.where} has no {self.what} "{name}"{nearest}. Available: {shown([*self.places])}{advice}'
        )

    @cached_property
    def _by_key(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = {}
        for name in self.places:
            found.setdefault(_key(name), []).append(name)
        return found


@dataclass(frozen=True)
class Selection:
    """The columns or arrays that a job uses.

    Attributes:
        features: numeric inputs.
        categories: inputs that are words.
        target: what is predicted; empty if the model uses no targets.
        notes: for such a model, what is left out.
    """

    features: tuple[str, ...]
    categories: tuple[str, ...]
    target: str
    notes: tuple[str, ...]

    def use_of(self, names: Names) -> ColumnUse:
        """What becomes of each of the names of a file."""
        inputs = (*self.features, *self.categories)
        used = (*inputs, *target_columns(self.target, names))
        return ColumnUse(inputs, self.target, tuple(not_among(names.places, used)))


def ignored_names(options: SourceOptions, names: Names) -> list[str]:
    """The names of `data.ignore` and `data.split_column`, as the file spells them. Training data must have them all."""
    asked = filter(None, (*options.ignore, options.split_column))
    return [names.pick(name) for name in asked if options.role == "train" or name in names]


def usual_target(names: Collection[str]) -> str:
    """The first name that is common for targets; empty if there is none."""
    return next((name for usual in TARGET_NAMES for name in names if name.casefold() == usual), "")


def target_columns(target: str, names: Container[str]) -> list[str]:
    """The columns that `data.target` stands for: several if it is a list, and not itself one of the `names`."""
    return [target] if target in names else names_in(target)


def choose_target(options: SourceOptions, names: Names, usual: str, *, takes_several: bool = False) -> str:
    """The column with the labels: as requested, or the `usual` one. Empty if there is none, and none is needed."""
    if options.targets == "absent":
        return ""
    if options.targets == "ignored" and options.role == "test" and options.target not in names.places:
        return usual
    if options.target:
        advice = ". Scores need the true values: add them, or name them with data.target"
        asked = target_columns(options.target, names) if takes_several else []
        return ", ".join(
            names.pick(name, advice if options.trained_shape else "") for name in asked or [options.target]
        )
    if not usual and options.targets == "read":
        raise DataError(
            f"{names.where} has no {names.what} called {', '.join(TARGET_NAMES)}: set data.target to the "
            f"{names.what} to predict. Available: {shown([*names.places])}"
        )
    return usual


def choose_columns(options: SourceOptions, names: Names, target: str, index: Collection[str] = ()) -> Selection:
    """The requested features, or all columns except the `target`, categories, and those that locate samples, `index`.

    Raises DataError if they do not fit.
    """
    what, where = names.what, names.where
    advice = f". The model was trained with this {what}: add or rename it" if options.trained_shape else ""
    if options.trained_shape and are_positions(options.trained_columns):
        advice += ". Its training data had no header: data.header=false data.skip_lines=1 reads a CSV file by position"
    features = tuple(names.pick(name, advice) for name in options.features)
    categories = dict.fromkeys(map(names.pick, options.categories))
    if options.targets != "read" and not options.target and (target in features or target in categories):
        target = ""
    targets = target_columns(target, names)
    for name in targets:
        if name in categories:
            raise DataError(
                f'data.categories contains "{name}", the {what} to predict: remove it, because words in targets '
                "are classes in any case"
            )
        if name in features:
            raise DataError(f'data.features contains "{name}", the {what} to predict: remove it, or set data.target')
    used = {*features, *categories, *targets}
    for name in options.ignore:
        if name in names and names.pick(name) in used:
            raise DataError(
                f'data.ignore contains "{name}", which is the target, or named as an input: remove it, or change '
                "data.target, data.features or data.categories"
            )
    others = {target, *targets, *index, *ignored_names(options, names)}
    features = features or tuple(name for name in names.places if name not in others)
    features = tuple(name for name in features if name not in categories)
    if not features and not categories:
        hint = "; if its values are separated by spaces, write commas" if " " in target.strip() else ""
        hint = f"; data.features can name those that are left out, {shown([*index])}" if index else hint
        only = f': its only {what} is the target, "{target}"' if target else ""
        raise DataError(f"{where} has no features{only}{hint}")
    if options.targets == "read":
        return Selection(features, (*categories,), target, ())
    if options.features or options.target or options.targets == "absent" or options.role == "test":
        note = ""
    elif target:
        note = f'"{target}" is taken for labels, which the model does not use; with data.labelled=false it is an input'
    else:
        note = f"no {what} is a target; if one of them holds labels, data.target leaves it out"
    return Selection(features, (*categories,), "", (note,) if note else ())


def advice_on_words(options: SourceOptions, columns: Iterable[str]) -> str:
    """The setting that makes categories of these columns of words, to paste into a command."""
    names = json.dumps([*options.categories, *columns], ensure_ascii=False)
    return f"For all columns of words, set {shell_line([f'data.categories={names}'])}"


def are_positions(names: Sequence[str]) -> bool:
    """Whether these are the names of a CSV file without a header."""
    return bool(names) and [*names] == [*map(str, range(len(names)))]


def index_names(names: Iterable[str]) -> list[str]:
    """The columns that number the rows, recognised by the names that pandas gives to an unnamed index."""
    return [name for name in names if name.startswith(("Unnamed: 0", "__index_level_"))]


def left_out(index: Iterable[str], chosen: Selection) -> tuple[str, ...]:
    """A note on columns that number the rows, if they are not used."""
    used = {*chosen.features, *chosen.categories, chosen.target}
    unused = [f'"{name}"' for name in dict.fromkeys(index) if name not in used]
    return (f"{shown(unused)} is the index of the rows and no feature",) if unused else ()


def not_among(names: Iterable[str], known: Iterable[str]) -> list[str]:
    """The names that are not known, in their order."""
    known = {*known}
    return [name for name in names if name not in known]


def shown(names: Sequence[str]) -> str:
    """The first of them, in words."""
    return one_line(", ".join(names[:_SHOWN_NAMES])) + (", ..." if len(names) > _SHOWN_NAMES else "") or "none"


def _key(name: str) -> str:
    return normalize("NFKC", name).casefold().strip()
