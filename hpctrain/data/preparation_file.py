"""The file preparation.npz of a run: how samples are prepared for its model, and the meaning of its outputs.

It is all that is needed to use the model elsewhere: its inputs are `(samples - shift) / divisor`, and the predicted
values are `outputs * target_divisor + target_shift`. Each checkpoint has a copy in its state.
"""

from __future__ import annotations

import io
import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.dataset import Preparation
from hpctrain.data.sources.files import reading
from hpctrain.data.sources.marks import Marks
from hpctrain.data.sources.source import Source
from hpctrain.data.targets import Targets
from hpctrain.data.transform import Transform
from hpctrain.security.cipher import SecretKey

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

STATE_FORMAT = 1


def to_arrays(
    prepare: Preparation,
    features: Sequence[str],
    sample_shape: tuple[int, ...],
    target_shape: tuple[int, ...],
    *,
    channels_last: bool,
) -> dict[str, np.ndarray]:
    """The content of the file, for `numpy.savez`, without Python objects.

    features                      names of the columns of a table; none for other data
    sample_shape, target_shape    of a sample and of its target in the data
    channels_last                 whether samples in the data are (height, width, channels); the model takes
                                  channels first
    shape, dtype                  of a sample as the model takes it
    fill                          replaces missing values; NaN if none were missing
    shift, divisor                see above; they broadcast against a sample
    classes                       the labels; none for a regression
    num_outputs                   of the model, for one sample
    target_shift, target_divisor  see above; 0 and 1 if targets are not normalised. The shift is NaN at masked points
    """
    transform, targets = prepare.transform, prepare.targets
    mean, deviation = targets.units or (None, None)
    return {
        "features": np.array(features, np.str_),
        "sample_shape": np.array(sample_shape, np.int64),
        "shape": np.array(transform.shape, np.int64),
        "channels_last": np.array(channels_last),
        "dtype": np.array(transform.dtype.name),
        "fill": _or(transform.fill, np.nan),
        "shift": _or(transform.shift, 0.0),
        "divisor": _or(transform.divisor, 1.0),
        "classes": np.empty(0, np.str_) if targets.classes is None else targets.classes,
        "num_outputs": np.array(targets.outputs),
        "target_shape": np.array(target_shape, np.int64),
        "target_shift": _or(mean, 0.0),
        "target_divisor": _or(deviation, 1.0),
    }


def name_arrays(source: Source) -> dict[str, np.ndarray]:
    """More content of the file, by which new data are matched. Older runs lack it.

    input_names, category_names, target_name    the columns or arrays that were read; empty if they have no names
    decimal                                     the decimal mark of a CSV file; empty for other data
    column_names, missing_marks                 only of a table: all its columns in order, and that setting as JSON
    """
    inputs, target = source.columns or source.arrays
    names = {"input_names": inputs, "category_names": source.words, "target_name": target}
    names["decimal"] = source.number_format.decimal if source.number_format else ""
    if source.marks:
        names |= {"column_names": tuple(source.names), "missing_marks": json.dumps(source.marks.setting)}
    return {key: np.array(value, np.str_) for key, value in names.items()}


def id_arrays(dtype: np.dtype) -> dict[str, np.ndarray]:
    """More content of the file, only for a model that takes ids. `dtype`: that of the training.

    takes_ids       True
    target_dtype    of the values to predict, because `dtype` is int64
    """
    return {"takes_ids": np.array(True), "target_dtype": np.array(dtype.name)}


def trained_marks(settings: Data, arrays: Mapping[str, np.ndarray]) -> Marks:
    """The marks of missing values for trained weights: those of the settings, or else those of their training."""
    if settings.missing_marks != "auto":
        return Marks(settings.missing_marks)
    if "missing_marks" in arrays:
        return Marks(json.loads(str(arrays["missing_marks"])))
    # Runs that have not saved them took the usual ones in all columns of a CSV file.
    was_csv = bool(str(arrays["decimal"])) if "decimal" in arrays else settings.source == "csv"
    return Marks("everywhere" if was_csv else "auto")


def stored_layout(arrays: Mapping[str, np.ndarray]) -> tuple[tuple[int, ...], bool]:
    """`sample_shape` and `channels_last`, which older runs lack."""
    return tuple(arrays.get("sample_shape", arrays["shape"]).tolist()), bool(arrays.get("channels_last", False))


def read_arrays(path: Path, key: SecretKey | None = None) -> dict[str, np.ndarray]:
    """The content of the file. Raises InputError."""
    with reading(str(path), TypeError, AttributeError):
        content = key.unseal(path.read_bytes(), [path.name], path) if key else path.read_bytes()
        return _decode(content)


def to_state(arrays: Mapping[str, np.ndarray]) -> dict[str, Any]:
    """The entry for the state of a checkpoint: the file in Base64, which keeps dtypes, NaN and every bit."""
    content = io.BytesIO()
    np.savez_compressed(content, **arrays)  # type: ignore[arg-type]
    return {"format": STATE_FORMAT, "npz": b64encode(content.getvalue()).decode()}


def from_state(entry: Mapping[str, Any], checkpoint: str) -> dict[str, np.ndarray]:
    """The arrays of `to_state`; `checkpoint` is for messages. Raises DataError."""
    with reading(f"the preparation in {checkpoint}", TypeError, AttributeError, KeyError):
        if entry["format"] != STATE_FORMAT:
            raise ValueError(f"it has format {entry['format']!r}, not {STATE_FORMAT}: install a newer hpctrain")
        return _decode(b64decode(entry["npz"]))


def _decode(content: bytes) -> dict[str, np.ndarray]:
    with np.lib.npyio.NpzFile(io.BytesIO(content)) as archive:
        arrays = dict(archive)
    try:
        _check(arrays)
    except KeyError as error:
        raise ValueError(f"it has no array {error}") from None
    return arrays


def _check(arrays: Mapping[str, np.ndarray]) -> None:
    """Raise ValueError unless the arrays fit together."""
    shape, outputs = arrays["shape"], arrays["num_outputs"].reshape(1)
    stored, classes = arrays.get("sample_shape", shape), arrays["classes"]
    if (
        any(row.ndim != 1 for row in (shape, stored, classes, arrays["features"], arrays["target_shape"]))
        or any(row.dtype.kind != "i" or (row < 0).any() for row in (shape, stored, outputs))
        or np.dtype(str(arrays["dtype"])).kind not in "fi"
        or np.dtype(str(arrays.get("target_dtype", "float32"))).kind != "f"
        or prod(stored.tolist()) != prod(shape.tolist())
        or len(classes) not in (0, int(arrays["num_outputs"]))
    ):
        raise ValueError("its shapes, dtype and classes do not fit together")
    marks = json.loads(str(arrays.get("missing_marks", "[]")))
    if marks not in ("auto", "everywhere") and marks != [*map(str, marks)]:
        raise ValueError("missing_marks is no list of words")
    for name in ("fill", "shift", "divisor", "target_shift", "target_divisor"):
        if np.broadcast_to(arrays[name], (1, *(outputs if "target" in name else shape))).dtype.kind != "f":
            raise ValueError(f"{name} has no real numbers")


def from_arrays(arrays: Mapping[str, np.ndarray]) -> Preparation:
    """The preparation in a file; `arrays` as loaded by `np.load`."""
    dtype, classes = np.dtype(str(arrays["dtype"])), arrays["classes"]
    are_integers = dtype.kind == "i"  # tokens or ids
    scale = (None, None, None) if are_integers else (arrays["fill"], arrays["shift"], arrays["divisor"])
    transform = Transform(tuple(arrays["shape"].tolist()), dtype, *scale)
    outputs = int(arrays["num_outputs"])
    if len(classes):
        return Preparation(transform, Targets(classes, outputs, np.dtype(np.int64)))
    units = arrays["target_shift"], arrays["target_divisor"]
    return Preparation(transform, Targets(None, outputs, np.dtype(str(arrays.get("target_dtype", dtype))), units))


def _or(value: np.ndarray | float | None, neutral: float) -> np.ndarray:
    return np.asarray(neutral if value is None else value, np.float64)
