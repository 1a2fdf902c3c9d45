"""Fit of the cost model to measurements on few ranks, with its errors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from hpctrain.costs.cost_model import ALPHAS, BETWEEN, CostModel, StepModel, own_row, served_row
from hpctrain.costs.imbalance import Spread
from hpctrain.costs.traffic import LINK_COLUMNS
from hpctrain.errors import DataError, SettingsError
from hpctrain.study.grade import ComparedTimes, Grade
from hpctrain.study.least_squares import nonnegative
from hpctrain.study.measurement import Measurement
from hpctrain.study.mesh_model import MeshModel

NUM_REPLICATES = 100
_HIDDEN_SHARES = np.linspace(0.0, 1.0, 21)
_PULL = 10.0  # strength of the regularisation, relative to the error of measured transfers
_LEAST_PULL, _MOST_PULL = 0.02, 0.4
_LEAST_WEIGHED = 0.05  # minimum transfer time for relative errors, as a fraction of the step


@dataclass(frozen=True)
class Fit:
    """A fitted cost model.

    Attributes:
        model: fitted to all measurements.
        replicates: models fitted to resampled measurements (bootstrap); their spread is the uncertainty of `model`.
        left_out: leave-one-out validation: each measurement with the prediction of a model fitted to the others.
        notes: assumptions that the fit had to make, in sentences.
        largest_world: the ranks of the largest measurement.
    """

    model: StepModel
    replicates: tuple[StepModel, ...]
    left_out: Grade
    notes: tuple[str, ...]
    largest_world: int = 0


def fit(measurements: Sequence[Measurement], num_replicates: int = NUM_REPLICATES, seed: int = 0) -> Fit:
    """Fit the cost model. `seed` is for resampling: the same measurements and seed give the same fit.

    Raises DataError without measurements.
    """
    if not measurements:
        raise DataError("no measurement to fit: measure one rank, and two more world sizes")
    draw = np.random.default_rng(seed)
    replicates = tuple(fit_model([run.resampled(draw) for run in measurements]) for _ in range(num_replicates))
    largest = max(run.case.allocation.world_size for run in measurements)
    return Fit(fit_model(measurements), replicates, leave_one_out(measurements), tuple(_notes(measurements)), largest)


def leave_one_out(measurements: Sequence[Measurement]) -> Grade:
    """Each measurement with the prediction from the others, omitted if the others cannot predict it."""
    rows = []
    for index, run in enumerate(measurements):
        others = [*measurements[:index], *measurements[index + 1 :]]
        if not others:
            continue
        try:
            predicted = fit_model(others).step(run.case).seconds
        except SettingsError:  # no other measurement uses that link
            continue
        rows.append(ComparedTimes(run.case, predicted, run.seconds))
    return Grade(tuple(rows))


def fit_model(measurements: Sequence[Measurement]) -> StepModel:
    """The cost model of these measurements, at least one. In all of them, or in none, ranks share a model."""
    if measurements[0].case.mesh:
        return MeshModel.fit([(run.case, run.seconds, run.timed) for run in measurements])
    spread = Spread.of((run.compute, run.steps_per_sample) for run in measurements)
    step, sample, neighbour = map(float, _fit_compute(measurements))
    data = float(np.median([run.data.mean() / run.case.batch_per_rank for run in measurements]))
    blank = CostModel(step, sample, neighbour, data, 0.0, np.zeros(len(LINK_COLUMNS)), 0.0, spread)
    overlapping = any(run.case.strategy.overlaps for run in measurements)
    models = [_with_links(blank, measurements, share) for share in (_HIDDEN_SHARES if overlapping else [0.0])]
    return min(models, key=lambda model: _error(model, measurements))


def _fit_compute(measurements: Sequence[Measurement]) -> np.ndarray:
    """Seconds a step, a sample, and a sample and neighbour; 0 for coefficients that the data do not determine."""
    batches = np.array([run.case.batch_per_rank for run in measurements], float)
    neighbours = np.array([run.case.allocation.neighbours for run in measurements], float)
    turns = np.array([run.case.allocation.ranks_per_core for run in measurements])
    rows = np.column_stack([turns, turns * batches, turns * batches * neighbours])
    varies = [len(set(batches)) > 1, True, len(set(neighbours)) > 1]
    seconds = np.array([run.compute.mean() for run in measurements])
    return nonnegative(rows * varies / seconds[:, None], np.ones(len(seconds)))


def _with_links(blank: CostModel, measurements: Sequence[Measurement], hidden_share: float) -> CostModel:
    """The model with the best links for this share of hidden communication, and the remaining time as `other`.

    In runs without waiting either a rank's own transfers or the requests of all ranks limit the steps. Only the fitted
    model decides which, so the fit is repeated until the decision is stable.
    """
    model, limited = replace(blank, hidden_share=hidden_share), [False] * len(measurements)
    for _ in measurements:
        model = replace(model, link_seconds=_fit_links(model, measurements, limited))
        before, limited = limited, [run.case.strategy.is_free and _is_limited(model, run) for run in measurements]
        if limited == before:
            break
    known = _known(model)
    left_over = [run.seconds - known.step(run.case).seconds for run in measurements]
    return replace(model, other_seconds=max(0.0, float(np.median(left_over))))


def _fit_links(model: CostModel, measurements: Sequence[Measurement], limited: Sequence[bool]) -> np.ndarray:
    """Seconds by `LINK_COLUMNS`, float64 (columns,); the links in `model` are ignored."""
    rows, targets, weights = [], [], []
    for run, is_limited in zip(measurements, limited, strict=True):
        case, transfer = run.case, run.transfer_seconds
        if case.strategy.overlaps and transfer < _LEAST_WEIGHED * run.seconds:
            continue  # the transfer is hidden completely, so its time is unknown
        hidden = is_limited + model.hidden_share * case.strategy.overlaps
        row_of = own_row if case.strategy.is_free and not is_limited else served_row
        rows.append(row_of(case.strategy, case.allocation, case.model_bytes))
        targets.append(transfer + hidden * model.slowest_seconds(case))
        weights.append(1 / max(targets[-1], _LEAST_WEIGHED * run.seconds))
    seconds = np.full(len(model.link_seconds), np.nan)
    if not rows:
        return seconds
    table, weight = np.array(rows), np.array(weights)
    measured = table.sum(axis=0) > 0
    noise = float(np.median([run.transfer_error for run in measurements]))
    weighted = np.vstack([table * weight[:, None], _bytes_first(table * weight[:, None], noise)])[:, measured]
    seconds[measured] = nonnegative(weighted, np.append(np.array(targets) * weight, np.zeros(len(ALPHAS))))
    _, beta, queued = BETWEEN
    if not measured[queued]:
        seconds[queued] = seconds[beta]
    return seconds


def _bytes_first(weighted: np.ndarray, noise: float) -> np.ndarray:
    """Regularisation: an additional row for each alpha, which pulls it to 0.

    If the runs cannot separate steps from bytes, the time is attributed to bytes. The steps of a ring grow with the
    number of ranks and its bytes hardly do, so an error of alpha grows with the world. The pull is stronger for noisier
    times.
    """
    pull = min(max(_PULL * noise, _LEAST_PULL), _MOST_PULL)
    rows = np.zeros((len(ALPHAS), weighted.shape[1]))
    rows[range(len(ALPHAS)), ALPHAS] = pull * np.sqrt((weighted[:, ALPHAS] ** 2).sum(axis=0))
    return rows


def _is_limited(model: CostModel, run: Measurement) -> bool:
    """Whether the requests of all ranks together take longer than those of one rank."""
    case = run.case
    own, served = (
        _known(model).transfer_seconds(row_of(case.strategy, case.allocation, case.model_bytes))
        for row_of in (own_row, served_row)
    )
    return served > own + model.slowest_seconds(case)


def _known(model: CostModel) -> CostModel:
    """The model with 0 seconds for links that were not measured."""
    return replace(model, link_seconds=np.where(np.isnan(model.link_seconds), 0.0, model.link_seconds))


def _error(model: CostModel, measurements: Sequence[Measurement]) -> float:
    known = _known(model)
    return sum((known.step(run.case).seconds / run.seconds - 1) ** 2 for run in measurements)


def _notes(measurements: Sequence[Measurement]) -> list[str]:
    notes = []
    if len({run.case.batch_per_rank for run in measurements}) < 2:
        notes.append(
            "All runs had the same batch per rank: computing time is assumed to be proportional to it. Measure a "
            "second batch size before you trust strong scaling."
        )
    is_shared = bool(measurements[0].case.mesh)
    if all(run.case.allocation.num_nodes == 1 for run in measurements):
        notes.append("No run used several nodes, so the link between nodes is not a measured one.")
    elif not is_shared and all(run.case.allocation.local_size == 1 for run in measurements):
        notes.append("All runs had one rank a node: several ranks are assumed to share its port equally.")
    if not is_shared and len({run.case.allocation.world_size for run in measurements}) < 3:
        notes.append("Fewer than three world sizes were measured: latency and bandwidth can hardly be separated.")
    return notes
