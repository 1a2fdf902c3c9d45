"""Variants of a comparison, from `--compare section.key=value,value`.

Each value makes a variant. One that needs more settings brings them along behind "+":

    --compare parallel.strategy=all_reduce,gossip+parallel.topology=ring,gossip+parallel.topology=full

Of several --compare, every combination is a variant.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import product
from math import prod

from hpctrain.errors import InputError
from hpctrain.job.limits import VARIANTS, check_count

Settings = tuple[str, ...]
"""One or several `section.key=value`."""

_LONGEST_NAME = 220  # a file name has at most 255 bytes, with mode, ranks and repeat
_SETTING = r"[a-z_]\w*(?:\.\w+)+"


def variants_of(comparisons: Sequence[str], option: str = "--compare", key: str = _SETTING) -> tuple[Settings, ...]:
    """The settings of each variant; a single variant without settings if nothing is compared.

    `key` is the pattern of a name. Raises InputError for text that is no comparison, and if two variants are equal.
    """
    choices = [_choices(comparison, option, key) for comparison in comparisons]
    check_count(prod(map(len, choices)), VARIANTS, f"variants (all combinations of {option})")
    variants = [sum(choice, ()) for choice in product(*choices)]
    twice = [name_of(variant) for variant in dict.fromkeys(variants) if variants.count(variant) > 1]
    if twice:
        raise InputError(f"{option}: {twice[0]} is there twice")
    return tuple(variants)


def name_of(variant: Settings) -> str:
    """The settings as one text; "" without any."""
    return " ".join(variant)


def settings_of(name: str) -> Settings:
    """The reverse of `name_of`. A value may contain blanks."""
    return tuple(filter(None, re.split(f" (?={_SETTING}=)", name, flags=re.ASCII)))


def folder_of(variant: Settings, variants: Sequence[Settings] = ()) -> str:
    """A name for files, without sections: "strategy=gossip,topology=ring"; "" without settings.

    It ends with the number of the variant if another of `variants` would have the same, as "ä.csv" and "ö.csv" do.
    """
    name = _plain_name(variant)
    is_taken = any(other != variant and _plain_name(other) == name for other in variants)
    return f"{name}+{variants.index(variant) + 1}" if is_taken else name


def _plain_name(variant: Settings) -> str:
    keys = (setting.partition(".")[2] for setting in variant)
    return re.sub(r"[^A-Za-z0-9._=,-]", "-", ",".join(keys))[:_LONGEST_NAME]


def _choices(comparison: str, option: str, key: str) -> list[Settings]:
    name, _, values = comparison.partition("=")
    another = re.compile(rf"\+(?={key}=)", re.ASCII)  # does not split 1e+3
    choices = [tuple(another.split(f"{name}={value}")) for value in _at_commas(values)]
    for setting in (setting for choice in choices for setting in choice):
        if not re.fullmatch(f"{key}=.+", setting, re.ASCII | re.DOTALL):
            raise InputError(
                f'{option} "{comparison}": write section.key=value,value,..., and further settings of a value '
                "after a plus, e.g. parallel.strategy=all_reduce,gossip+parallel.topology=ring"
            )
    return choices


def _at_commas(text: str) -> Iterator[str]:
    """Split at commas outside brackets: [16,32] is one value."""
    depth, begin = 0, 0
    for place, letter in enumerate(text):
        depth += (letter in "[{") - (letter in "]}")
        if letter == "," and not depth:
            yield text[begin:place]
            begin = place + 1
    yield text[begin:]
