"""Compares units as the CF conventions write them. No value is converted."""

from __future__ import annotations

import re
from collections import Counter
from unicodedata import normalize

_SPELLINGS = {
    "k": r"(deg(ree)?s?)?(k|kelvins?)",
    "degc": r"(deg(ree)?s?)?(c|celsius|centigrade)",
    "degf": r"(deg(ree)?s?)?(f|fahrenheit)",
    "deg": r"deg(ree)?s?(n|north|e|east|t|true)?",
    "hpa": r"mb|mbars?|millibars?|hectopascals?",
    "pa": r"pascals?",
    "m": r"meters?|metres?|gpm",
    "km": r"kilomet(er|re)s?",
    "cm": r"centimet(er|re)s?",
    "mm": r"millimet(er|re)s?",
    "kg": r"kilograms?",
    "g": r"grams?",
    "s": r"secs?|seconds?",
    "min": r"mins|minutes?",
    "h": r"hrs?|hours?",
    "d": r"days?",
    "yr": r"years?",
    "w": r"watts?",
    "j": r"joules?",
    "mol": r"moles?",
    "rad": r"radians?",
    "kt": r"kts|knots?",
    "%": r"percent",
    "1": r"dimensionless|unitless|none|fraction",
}
_FACTOR = re.compile(r"(/?)\s*(?:\(([^()]*)\)|([^\W\d]+|%)|(\d[\d.]*(?:e[+-]?\d+)?))(?:(?:\*\*|\^)?([+-]?\d+))?")


def same_units(one: str, other: str) -> bool:
    """Whether both are spellings of one unit, such as "m/s" and "m s**-1". An empty one is unknown, and fits any."""
    return not (one.strip() and other.strip()) or _powers(one) == _powers(other)


def _powers(units: str) -> dict[str, int]:
    """The exponent of each factor."""
    text = normalize("NFKC", units).lower().replace("\N{MINUS SIGN}", "-").replace("\N{DEGREE SIGN}", "deg")
    text = re.sub(r"(deg(?:ree)?s?) +(?=[a-z])", r"\1", text.replace(" per ", "/").replace("_", ""))
    text = re.sub(r"\(?0 ?- ?1\)?$", "1", text)  # a fraction, as ECMWF writes it
    powers: Counter[str] = Counter()
    for slash, group, word, number, exponent in _FACTOR.findall(text):
        power = int(exponent or 1) * (-1 if slash else 1)
        symbol = next((symbol for symbol in _SPELLINGS if re.fullmatch(_SPELLINGS[symbol], word)), word or number)
        for factor, inner_power in (_powers(group) if group else {symbol: 1}).items():
            powers[factor] += power * inner_power
    return {symbol: power for symbol, power in powers.items() if power and symbol != "1"}
