"""Finds the first difference between two recordings that rounding does not explain.

Training amplifies rounding, so no fixed tolerance fits all steps. But rounding grows gradually, and a mistake appears
at once. A step may therefore differ ten times as much as the updates before it did, which is called the drift.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from math import inf, isclose, isfinite, sqrt
from typing import Literal

import numpy as np

from hpctrain.rehearsal.recording import Elements, RecordedStep, Recording, StepId

_GROWTH = 10
_NUMBER_LIMIT = 1e-4
# Now and then rounding flips a ReLU, which changes the gradient by up to a percent or so. The lower limit is for the
# few steps in which a wrong weight of samples would first show: the first two, and those with a new batch size.
_UPDATE_LIMIT = 3e-2
_FIRST_UPDATE_LIMIT = 5e-3
_COARSE_DRIFT = 1.5e-2  # is assumed from the start for 16 bits, and for GPUs, which may multiply in TF32
# One array differs more than the median of all, so it is only compared while the runs agree closely.
_ARRAY_LIMIT = 0.1
_CLOSE_DRIFT = 1e-4
_SMALLEST_GRADIENT = 1e-3  # relative to the largest array; a smaller one may be only rounding
_BLIND_DRIFT = 0.05  # from here on, even a factor of two would pass


@dataclass(frozen=True)
class RunDifference:
    """One object that differs after a step. `detail` says by how much."""

    place: StepId
    kind: Literal["length", "batch_size", "samples", "rate", "number", "array", "untracked"]
    name: str
    detail: str = ""


@dataclass
class RunComparison:
    """The result for two recordings.

    Attributes:
        differences: all of the first step that has some.
        is_identical: whether all compared values have the same bits.
        blind_from: the step from which rounding has grown so much that it would hide a mistake.
    """

    differences: list[RunDifference]
    is_identical: bool = True
    blind_from: StepId | None = None


def compare(
    reference: Recording, other: Recording, ignored: Collection[str] = (), *, expects_bits: bool = False
) -> RunComparison:
    """Compare all but the `ignored` names. With `expects_bits`, any object counts until rounding has appeared."""
    result = RunComparison([])
    drift = 0.0
    batch_sizes: set[int] = set()
    scales = _typical_sizes(reference)
    for place, step in reference.steps.items():
        if place not in other.steps:
            break
        other_step, facts = other.steps[place], reference.facts[place.run]
        is_strict = expects_bits and result.is_identical
        if (facts.has_16_bits or facts.has_gpu) and not is_strict:
            drift = max(drift, _COARSE_DRIFT)
        is_first = place.step <= 2 or step.batch_size not in batch_sizes
        batch_sizes.add(step.batch_size)
        limit = max(_FIRST_UPDATE_LIMIT if is_first else _UPDATE_LIMIT, _GROWTH * drift)
        updates = _update_distances(reference, other, place, ignored)
        arrays = {name: distance for name, distance in updates.items() if distance > limit}
        array_distances = _distances(step.arrays, other_step.arrays, ignored)
        if is_strict and not arrays:
            arrays = {name: distance for name, distance in array_distances.items() if distance > _NUMBER_LIMIT}
        if not arrays and drift < _CLOSE_DRIFT:
            arrays = _differing_gradients(reference, other, place, ignored)
        loss_drift = drift  # the loss is computed before the update of its step
        if not arrays:
            drift = max([drift, *updates.values()])

        limits = {name: _number_limit(name, drift, loss_drift) for name in step.numbers if name not in ignored}
        differences = list(_number_differences(place, step, other_step, limits, scales))
        differences += [RunDifference(place, "array", name, f"by {100 * by:.3g}%") for name, by in arrays.items()]
        differences[:0] = [RunDifference(place, "untracked", name, "not tracked") for name in other_step.untracked]
        # Samples alone prove nothing: a batch may be padded to the longest sample of its rank.
        if differences and step.samples != other_step.samples:
            differences.insert(0, RunDifference(place, "samples", "the samples"))
        # If a loop reads ahead, the size of the first batches after a stop is a guess.
        is_guess = place.moved(-1) in other.stops or place.moved(-2) in other.stops
        if step.batch_size != other_step.batch_size and (differences or not is_guess):
            sizes = f"{other_step.batch_size} instead of {step.batch_size}"
            differences.insert(0, RunDifference(place, "batch_size", "the batch size", sizes))
        if differences:
            return RunComparison(differences, is_identical=False)
        if array_distances or _distances(step.numbers, other_step.numbers, ignored):
            result.is_identical = False
        if drift > _BLIND_DRIFT:
            result.blind_from = result.blind_from or place
    if unmatched := reference.steps.keys() ^ other.steps.keys():
        lengths = f"{len(other.steps)} instead of {len(reference.steps)}"
        result.differences = [RunDifference(min(unmatched), "length", "the number of steps", lengths)]
    else:
        result.differences = _frozen_in_one_run(reference, other, ignored)
    return result


def varying_names(first: Recording, second: Recording) -> set[str]:
    """The numbers that differ between two undisturbed runs and are no results of training, such as times."""
    names: set[str] = set()
    for place in first.steps.keys() & second.steps.keys():
        step, other = first.steps[place], second.steps[place]
        limit = _UPDATE_LIMIT if _distances(step.arrays, other.arrays) else 0.0
        distances = _distances(step.numbers, other.numbers)
        names.update(name for name, distance in distances.items() if distance > limit)
    return {name for name in names if not name.endswith(("loss", "accuracy", "learning_rate"))}


def _finite(elements: list[float]) -> np.ndarray:
    """Values that are not finite become large ones, so that they equal only themselves."""
    return np.array(np.nan_to_num(elements, nan=3e100, posinf=1e100, neginf=-1e100))


def _distances(first: Elements, second: Elements, ignored: Collection[str] = ()) -> dict[str, float]:
    """The relative distance for each name that both have, with other values."""
    distances = {}
    for name, elements in first.items():
        if name in ignored or second.get(name, elements) == elements:
            continue
        one, other = _finite(elements), _finite(second[name])
        if one.shape != other.shape:
            distances[name] = 1.0
        elif (one != other).any():
            distances[name] = float(abs(one - other).max() / max(abs(one).max(), abs(other).max()))
    return distances


def _number_limit(name: str, drift: float, loss_drift: float) -> float:
    if name == "learning_rate":
        return _NUMBER_LIMIT
    if name == "loss":
        return max(_NUMBER_LIMIT, _GROWTH * loss_drift)
    return max(_NUMBER_LIMIT, _GROWTH * drift, 3 * sqrt(drift))  # a count, such as an accuracy, moves in jumps


def _number_differences(
    place: StepId, step: RecordedStep, other: RecordedStep, limits: dict[str, float], scales: dict[str, float]
) -> Iterator[RunDifference]:
    for name, distance in _distances(step.numbers, other.numbers).items():
        if distance <= limits.get(name, inf):
            continue
        expected, actual = step.numbers[name][0], other.numbers[name][0]
        values = f"{actual:.6g} instead of {expected:.6g}"
        if len(step.numbers[name]) > 1:
            yield RunDifference(place, "number", name)
        elif name == "learning_rate":
            yield RunDifference(place, "rate", "the learning rate", values)
        elif not isclose(actual, expected, abs_tol=_NUMBER_LIMIT * scales.get(name, 0.0)):
            yield RunDifference(place, "number", name, values)


def _typical_sizes(recording: Recording) -> dict[str, float]:
    """The median size of each number. A relative difference says nothing where a loss passes through zero."""
    sizes: dict[str, list[float]] = {}
    for step in recording.steps.values():
        for name, elements in step.numbers.items():
            if isfinite(elements[0]):
                sizes.setdefault(name, []).append(abs(elements[0]))
    return {name: float(np.median(values)) for name, values in sizes.items()}


def _update_distances(
    reference: Recording, other: Recording, place: StepId, ignored: Collection[str]
) -> dict[str, float]:
    """For each object, the median of the relative differences between the changes of its elements in this step.

    Adam turns a gradient that is only rounding, such as that of a bias before a softmax, into a full step in any
    direction. A norm would be dominated by these few elements, and the median is not.
    """
    ratios: dict[str, list[float]] = {}
    for name, elements in reference.steps[place].arrays.items():
        if name in ignored or len(other.steps[place].arrays.get(name, ())) != len(elements):
            continue
        ratios.setdefault(_object_of(name), []).extend(_update_ratios(reference, other, place, name))
    return {name: float(np.median(values)) for name, values in ratios.items() if values}


def _update_ratios(reference: Recording, other: Recording, place: StepId, name: str) -> list[float]:
    """The relative difference between the changes of each element of an array that has changed in this step."""
    update, other_update = _update(reference, place, name), _update(other, place, name)
    size = np.maximum(abs(update), abs(other_update))
    has_moved = size > 0
    # An update of a few units in the last place of a weight is mostly rounding.
    size += 1e-4 * abs(_finite(reference.steps[place].arrays[name]))
    return list(abs(update - other_update)[has_moved] / size[has_moved])


def _differing_gradients(
    reference: Recording, other: Recording, place: StepId, ignored: Collection[str]
) -> dict[str, float]:
    """The single arrays whose changes differ. The median of a whole model hides a wrong gradient in a few layers.

    Only arrays that grow with the gradient are compared: the optimizer's state, or the weights if it has none.
    """
    arrays, other_arrays = reference.steps[place].arrays, other.steps[place].arrays
    names = [name for name in arrays if name not in ignored and len(other_arrays.get(name, ())) == len(arrays[name])]
    names = [name for name in names if _is_of_optimizer(name)] or names
    sizes = {name: float(np.median(abs(_update(reference, place, name)))) for name in names}
    largest: dict[str, float] = {}
    for name, size in sizes.items():
        largest[_object_of(name)] = max(size, largest.get(_object_of(name), 0.0))
    distances = {
        name: float(np.median(_update_ratios(reference, other, place, name)))
        for name, size in sizes.items()
        if size > _SMALLEST_GRADIENT * largest[_object_of(name)]
    }
    return {name: distance for name, distance in distances.items() if distance > _ARRAY_LIMIT}


def _frozen_in_one_run(reference: Recording, other: Recording, ignored: Collection[str]) -> list[RunDifference]:
    """Arrays that change in every step of one run, and never in the other. Weight decay is too slight for a limit."""

    def changed_elements(recording: Recording, name: str, places: list[StepId]) -> list[int]:
        return [int(np.count_nonzero(_update(recording, place, name))) for place in places]

    differences = []
    for run in reference.facts:
        places = [place for place in reference.steps if place.run == run][1:]
        if len(places) < 2:
            continue
        steps = [recording.steps[place] for recording in (reference, other) for place in places]
        for name in sorted(set.intersection(*(set(step.arrays) for step in steps)).difference(ignored)):
            fewer, more = sorted(changed_elements(recording, name, places) for recording in (reference, other))
            if not any(fewer) and min(more) > max(1, len(steps[0].arrays[name]) / 2):
                differences.append(RunDifference(places[0], "array", name, "changes in only one of the runs"))
    return differences


def _update(recording: Recording, place: StepId, name: str) -> np.ndarray:
    """The change of an array in a step; the array itself if it is new."""
    elements = _finite(recording.steps[place].arrays[name])
    before = recording.steps.get(place.moved(-1))
    if before and len(before.arrays.get(name, ())) == len(elements):
        elements -= _finite(before.arrays[name])
    return elements


def _object_of(name: str) -> str:
    """For example "model" for "model/0.bias", and "optimizer (exp_avg)" for "optimizer/0.bias/exp_avg"."""
    parts = name.split("/")
    if _is_of_optimizer(name):
        return f"{parts[0]} ({parts[-1]})"
    return parts[0]


def _is_of_optimizer(name: str) -> bool:
    parts = name.split("/")
    return parts[0].endswith("optimizer") or "state" in parts[1:-1]
