"""What the headers and cells of a table of timings mean."""

from __future__ import annotations

import re

from hpctrain.data.sources.csv_numbers import NumberFormat, as_plain, is_ambiguous

_SYNONYMS = {
    "rank": "ranks|gpus?|ngpus?|gcds?|devices?|process(es)?|n?procs|world",
    "node": "n?nodes",
    "sample": "samples|images?|imgs?|sequences|seqs|examples",
    "token": "tokens|toks?",
    "token per s": "tps",
    "accumulation": "update freq",
    "step": "steps|it|iters?|iterations?|updates?",
    "s": "secs?|seconds?",
    "ms": "msecs?|milliseconds?",
    "min": "mins|minutes?",
    "h": "hrs?|hours?",
    "batch": "bs|batchsize",
    "micro batch": "mbs|microbatch",
    "global batch": "gbs|(total|effective) batch",
    "": "n|no|num|number|of|count|size|total|avg|average|mean|median|train|training|in|throughput|speed|elapsed",
}
_UNIT = "(s|ms|min|h|hh? mm( ss)?|mm ss)"
SPEEDS = {  # of several in a table, the first is read
    "step_seconds": f"((step|batch) time|step {_UNIT}|(time|{_UNIT}) per (step|batch))( {_UNIT}( per step)?)?",
    "steps_per_second": "step (per )?s",
    "samples_per_second": "([km] )?sample (per )?s( [km])?( per node)?",
    "samples_per_second_per_rank": "sample per s per rank|sample per rank per s|per rank sample per s",
    "tokens_per_second": "([km] )?token (per )?s( [km])?( per node)?",
    "tokens_per_second_per_rank": "token per s per rank|token per rank per s|per rank token per s",
    "epoch_seconds": f"(epoch time|epoch {_UNIT}|(time|{_UNIT}) per epoch)( {_UNIT})?",
}
MEANINGS = {
    "ranks": "rank",
    "nodes": "node",
    "ranks_per_node": "rank per node",
    "global_batch": "global batch( sample)?|batch global",
    "batch_per_rank": "batch per rank|(per rank|local) batch",
    "micro_batch": "micro batch",
    "accumulation": "(grad |gradient )?(accum|accumulation)( step)?|grad acc|gas?",
    "tokens_per_sample": "token per sample|(seq|sequence|context) ?len(gth)?( t| token)?",
    "samples_per_epoch": "sample per epoch",
    **SPEEDS,
}
SECONDS = {"ms": 1e-3, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "s": 1.0, "h": 3600.0, "min": 60.0}
_PARTS_OF_DURATION = {**SECONDS, "m": 60.0, "d": 86400.0, "day": 86400.0, "days": 86400.0}
_MULTIPLES = {"k": 1e3, "thousands": 1e3, "x1000": 1e3, "m": 1e6, "millions": 1e6}
_SPAN = re.compile(r"\b((?:(?:\d\w*|k|ten|hundred|thousand|million) )+)(step|batch|epoch)")
_GROUPED = re.compile(r"[1-9]\d{0,2}([,.' ])\d{3}(\1\d{3})*")  # 65,536 or 65.536
_QUANTITY = re.compile(r"\+?((?:\d|[,.]\d|[' ]\d{3})+\.?(?:[eE][-+]?\d{1,3})?) ?([^\W\d]\D*)?")
_REMARK = re.compile(r"(±|\+/?-) ?[\d.,]+ ?%?|\([^()]{0,40}\d[^()]{0,40}\)|\[\w\]|[*†‡¹²³]{1,3}$|^[~≈]")


def words_of(text: str) -> str:
    """A header or a unit in few, fixed words: "Avg. images/sec" becomes "sample per s"."""
    text = re.sub(r"-([HKMS])\b", "", text)  # the H of ViT-H is no unit
    text = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", text).lower().replace("/", " per ")
    text = re.sub(r"[\W_¹²³]+", " ", text)
    text = re.sub(r"\b(it|iters|steps) (s|sec)\b", "step per s", text)  # it_s is a rate, and step_s a time
    for word, synonyms in _SYNONYMS.items():
        text = re.sub(rf"\b({synonyms})\b", word, text)
    return " ".join(text.split())


def meaning_of(header: str) -> str:
    """A key of `MEANINGS`; empty unless every word of the header is understood."""
    words = words_of(header)
    return next((name for name, pattern in MEANINGS.items() if re.fullmatch(pattern, words)), "")


def number_and_unit(cell: str) -> tuple[str, str]:
    """The two parts of a cell such as "2.6 ± 0.1 s*"; both are empty if it is no number."""
    cell = re.sub(r"(?<=[^\W\d]) ?(±|\+/?-).*", "", cell)  # the spread has a unit of its own
    cell = re.sub(r"^(\d+) and \1$", r"\1", cell)  # one figure for each of two precisions
    parts = _QUANTITY.fullmatch(" ".join(_REMARK.sub("", cell).split()))
    if not parts:
        return "", ""
    return re.sub("[' ]", "", parts[1]), parts[2] or ""  # so the comma of "1 900,123" cannot separate thousands too


def whole_number(name: str, cell: str) -> int:
    """Raises ValueError."""
    digits, unit = number_and_unit(cell)
    if re.fullmatch(r"\d+[.,]000", digits):
        raise ValueError(f'{name} is "{cell}", which may be thousands or not: write it without a separator')
    factor = 1.0
    if unit.lower() in _MULTIPLES and re.search("batch|sample", name) and "," not in digits:  # 1k GPUs may be 1,024
        factor, unit = _MULTIPLES[unit.lower()], ""
    elif _GROUPED.fullmatch(digits) and name != "ranks_per_node":
        digits = re.sub(r"\D", "", digits)
    number = round(factor * _float(digits.replace(",", ".")), 6)
    if not (1 <= number < 2**53 and number.is_integer()) or (unit and meaning_of(unit) != name):
        raise ValueError(f'{name} is "{cell:.40}", but must be a whole number of at least 1')
    return int(number)


def span_of(kind: str, header: str) -> float:
    """The steps or epochs that a time is of, as in "min per 1k steps", or the seconds of a rate. Raises ValueError."""
    words = words_of(re.sub(r"(?<=\d)[,' ](?=\d{3})", "", header))
    if not kind.endswith("_seconds"):
        return next((seconds for unit, seconds in SECONDS.items() if re.search(rf"\bper {unit}\b", words)), 1.0)
    span = _SPAN.search(words)
    if not span:
        return 1.0
    count = re.fullmatch(r"([1-9]\d*) ?([km]?) ?", span[1])
    is_span = words[: span.start()].endswith(("per ", "for "))  # the 2 of "GPT-2 step time" is none
    if not (count and is_span) or (span[2] == "epoch") != (kind == "epoch_seconds"):
        what = kind.removesuffix("_seconds")
        raise ValueError(f'"{header}" is the time of how many {what}s? Write "s per {what}" or "s per 50 {what}s"')
    return int(count[1]) * _MULTIPLES.get(count[2], 1.0)


def speed_of(kind: str, cell: str, header: str, decimal: str) -> float:
    """A time in seconds, or a rate; 0 if the cell is neither. `kind` is a key of `SPEEDS`. Raises ValueError."""
    is_time = kind.endswith("_seconds")
    clock = re.fullmatch(r"(?:(\d+):)?(\d+):([0-5]\d(?:\.\d+)?)", cell)
    if clock and is_time:
        hours, minutes, seconds = map(float, clock.groups("0"))
        if cell.count(":") == 1 and re.search(r"\bhh?\b(?! mm ss)", words_of(header)):
            hours, minutes, seconds = minutes, seconds, 0
        return 3600 * hours + 60 * minutes + seconds
    if is_time and re.fullmatch(r"(\d+(\.\d+)? ?[a-zA-Z]+,? ?){2,4}|\d+ ?m", cell):  # "33 hr 13 min"
        parts = [(float(digits), words_of(unit)) for digits, unit in re.findall(r"([\d.]+) ?([a-zA-Z]+)", cell)]
        if all(unit in _PARTS_OF_DURATION for _, unit in parts):
            return sum(number * _PARTS_OF_DURATION[unit] for number, unit in parts)
    digits, unit = number_and_unit(cell)
    factors = SECONDS if is_time else _MULTIPLES
    if unit and words_of(unit) not in factors and meaning_of(unit) not in (kind, kind.removesuffix("_per_rank")):
        return 0.0
    named = (word for text in (unit, header) for word in factors if word in words_of(text).split())
    factor = factors.get(next(named, ""), 1.0)
    # A step takes no thousands of seconds, so there "1,234" has a decimal comma.
    is_small = kind.startswith("step") and factor >= 1
    if not is_ambiguous(digits):
        return factor * _float(as_plain(digits))
    if not (decimal or is_small):
        raise ValueError(f'"{cell}" may be thousands or not: add --decimal point, or --decimal comma')
    mark = ("," if "," in digits else ".") if is_small else decimal
    return factor * NumberFormat(mark, is_grouped=True).number(digits)


def _float(digits: str) -> float:
    try:
        return float(digits)
    except ValueError:
        return 0.0
