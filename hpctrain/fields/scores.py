"""`FieldScores`: the error of forecasts by variable and lead, beside those of forecasts that need no model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.base import formatting
from hpctrain.fields.schema import FORCING, TARGET
from hpctrain.fields.trained_fields import TrainedFields

FORECASTS = {
    "rmse": "model",
    "persistence_rmse": "persistence",
    "mean_rmse": "training mean",
    "climatology_rmse": "climatology",
    "damped_persistence_rmse": "damped persistence",
}
"""Their keys in the file of scores, and their names."""

SUMS = (*FORECASTS, "error", "anomaly_squares", "anomaly_products", "weights")
"""Of the forecasts, their squared errors; and of the model, its errors and its anomalies, also times the true ones."""

_OF_CLIMATOLOGY = ("climatology_rmse", "damped_persistence_rmse", "anomaly_correlation")


def error_sums(
    trained: TrainedFields, outputs: np.ndarray, batch: Mapping[str, np.ndarray], phases: np.ndarray
) -> np.ndarray:
    """For one start, the weighted `SUMS`: (sums, leads, channels).

    `outputs`, `batch`: of one sample of `FieldForecast`. `phases`: of the start and of each lead.
    """
    scaling, climatology, state = trained.scaling, trained.climatology, batch["state"].astype(np.float64)
    usual_change = scaling.change * scaling.deviation[TARGET]
    offsets = batch["climatology"].reshape(-1, *state.shape) if trained.anomalous else np.zeros(len(phases))

    def usual_at(lead: int) -> np.ndarray:
        departures = climatology.departures(phases[[lead]])[0].astype(np.float64) if climatology else 0
        usual: np.ndarray = trained.mean_field + departures
        return usual

    start = scaling.in_units(state + offsets[0])
    remaining = start - usual_at(0)
    sums = np.empty((len(SUMS), *outputs.shape[:2]))
    for lead, (change, true_change, weights) in enumerate(zip(outputs, batch["future"], batch["weights"], strict=True)):
        unchanged, usual = scaling.in_units(state + offsets[lead + 1]), usual_at(lead + 1)
        forecast, truth = trained.bounded(unchanged + change * usual_change), unchanged + true_change * usual_change
        remaining *= climatology.damping if climatology else 0
        for number, one in enumerate([forecast, start, trained.mean_field, usual, usual + remaining]):
            sums[number, lead] = (weights * (one - truth) ** 2).sum(axis=(1, 2))
        anomaly = forecast - usual
        for number, values in enumerate([forecast - truth, anomaly**2, anomaly * (truth - usual), 1], len(FORECASTS)):
            sums[number, lead] = (weights * values).sum(axis=(1, 2), dtype=np.float64)
    return sums


@dataclass(frozen=True)
class VariableScores:
    """Of a variable, or of one of its levels. `by_key`: the value at each lead, by the keys of the file of scores."""

    name: str
    units: str
    by_key: dict[str, np.ndarray]

    @property
    def title(self) -> str:
        """The name with the units."""
        return f"{self.name} [{self.units}]" if self.units else self.name

    def best_baseline(self, lead: int) -> tuple[str, float]:
        """Its name and its error. Of equal ones, the simplest."""
        errors = {name: self.by_key[key][lead - 1] for key, name in [*FORECASTS.items()][1:] if key in self.by_key}
        return min(errors.items(), key=lambda pair: pair[1])


@dataclass(frozen=True)
class FieldScores:
    """`sums`: those of `error_sums` over all starts."""

    trained: TrainedFields
    sums: np.ndarray

    @property
    def leads(self) -> range:
        """In steps."""
        return range(1, self.sums.shape[1] + 1)

    def _of(self, name: str, units: str, channels: slice) -> VariableScores:
        sums = dict(zip(SUMS, self.sums[:, :, channels].sum(axis=2), strict=True))
        with np.errstate(invalid="ignore", divide="ignore"):  # NaN without any unmasked point, or any anomaly
            by_key = {key: np.sqrt(sums[key] / sums["weights"]) for key in FORECASTS}
            norms = np.sqrt(sums["anomaly_squares"] * sums["climatology_rmse"])
            by_key |= {"anomaly_correlation": sums["anomaly_products"] / norms, "bias": sums["error"] / sums["weights"]}
        known = [key for key in by_key if self.trained.climatology or key not in _OF_CLIMATOLOGY]
        return VariableScores(name, units, {key: by_key[key] for key in known})

    def variables(self) -> list[VariableScores]:
        """Each over all its levels."""
        channels = self.trained.schema.channels(TARGET)
        return [self._of(variable.name, variable.units, place) for variable, place in channels]

    def levels(self) -> Iterator[VariableScores]:
        """Each level of the variables that have levels."""
        schema = self.trained.schema
        names = schema.channel_names(TARGET)
        for variable, place in schema.channels(TARGET):
            for channel in range(place.start, place.stop) if schema.levels(variable) else ():
                yield self._of(names[channel], variable.units, slice(channel, channel + 1))

    @property
    def true_forcings(self) -> list[str]:
        """Those of which the model got true values after the start."""
        sees_future = len(self.leads) > 1 or self.trained.settings["data.future_forcings"]
        return [variable.name for variable, _ in self.trained.schema.channels(FORCING) if sees_future]

    def as_json(self) -> dict[str, Any]:
        """The entries of the file of scores."""

        def by_key(variables: list[VariableScores]) -> dict[str, Any]:
            content: dict[str, Any] = {
                key: {scores.name: scores.by_key[key].tolist() for scores in variables} for key in variables[0].by_key
            }
            best = {scores.name: [scores.best_baseline(lead)[0] for lead in self.leads] for scores in variables}
            return {**content, "best_baseline": best}

        variables = self.variables()
        content = by_key(variables)
        content["units"] = {scores.name: scores.units for scores in variables}
        content["leads"] = [*map(self.trained.schema.step.in_words, self.leads)]
        content["true_forcings"] = self.true_forcings
        if levels := [*self.levels()]:
            content["levels"] = by_key(levels)
        return content

    def lines(self) -> list[str]:
        """A table of all leads for each variable."""
        lines = []
        for scores in self.variables():
            forecasts = {key: name for key, name in FORECASTS.items() if key in scores.by_key}
            others = {key: key.removeprefix("anomaly_") for key in scores.by_key if key not in forecasts}
            rows = [["lead", *forecasts.values(), "model/best", *others.values()]]
            for lead in self.leads:
                errors = [f"{scores.by_key[key][lead - 1]:#.4g}".rstrip(".") for key in forecasts]
                best = scores.best_baseline(lead)[1]
                ratio = f"{scores.by_key['rmse'][lead - 1] / best:.3f}" if best else ""
                further = (f"{scores.by_key[key][lead - 1]:#.3g}".rstrip(".") for key in others)
                rows.append([self.trained.schema.step.in_words(lead), *errors, ratio, *further])
            lines += ["", f"{scores.title}: root mean squared errors", *formatting.columns(rows)]
        return lines

    def notes(self) -> Iterator[str]:
        """The verdict against the best baseline at each lead, and what the scores do not show."""
        for scores in self.variables():
            lost: dict[str, list[int]] = {}
            for lead in self.leads:
                baseline, error = scores.best_baseline(lead)
                if not scores.by_key["rmse"][lead - 1] < error:
                    lost.setdefault(baseline, []).append(lead)
            for baseline, leads in lost.items():
                yield f"the model does not beat {baseline} for {scores.name} at {self._leads_in_words(leads)}"
        if forcings := self.true_forcings:
            yield (
                f"the model got the true future of {formatting.listed(forcings)}, and the baselines did not: a real "
                "forecast is only as good if that is known in advance"
            )
        if self.trained.climatology is None:
            yield "this checkpoint has no climatology: evaluate without --data, or after a resume, computes it"

    def _leads_in_words(self, leads: list[int]) -> str:
        if len(leads) == len(self.leads):
            return "any lead"
        in_words = self.trained.schema.step.in_words
        runs = np.split(leads, np.flatnonzero(np.diff(leads) > 1) + 1)
        return formatting.listed([" to ".join(dict.fromkeys([in_words(run[0]), in_words(run[-1])])) for run in runs])
