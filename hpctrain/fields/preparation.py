"""What a new run learns from its training period before its first step, and the settings that it would gain from."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from hpctrain.base.formatting import listed
from hpctrain.base.notes import named_note, warning
from hpctrain.errors import SettingsError
from hpctrain.fields.bounds import bounds_in_words, chosen_bounds
from hpctrain.fields.climatology import fit_climatology
from hpctrain.fields.periods import SplitSeries
from hpctrain.fields.scaling import LEAST_CHANGE
from hpctrain.fields.schema import FORCING, TARGET, FieldSchema
from hpctrain.fields.trained_fields import TrainedFields, model_settings
from hpctrain.job.settings import Data, Model, Training
from hpctrain.layout.rank_group import RankGroup

_LEAST_ANOMALY = 1e-3  # relative to the deviation of the values, which float32 must hold in units of the anomalies


def prepare(
    split: SplitSeries, data: Data, model: Model, training: Training, initial: TrainedFields | None, ranks: RankGroup
) -> tuple[TrainedFields, list[str]]:
    """Return the state of the task, and notes. `initial`: that of training.initial_weights. All ranks."""
    assert split.mean_field is not None, "a first start has no record of a survey"
    series = split.training.series
    mean_field = split.mean_field.astype(series.dtypes[TARGET])
    climatology, extremes = fit_climatology(split.training, mean_field, ranks)
    period = series.axis.times.values[[*split.training.first_and_last()]].tolist()
    settings = model_settings(data, model)
    trained = TrainedFields(
        series.schema, split.scaling, mean_field, period, data.history, training.rollout, settings, climatology
    )
    trained = replace(trained, trains_on_test_times=False)
    if data.anomalies and climatology.cyclic:
        trained = _with_anomalies(trained)
    if data.bounds != "none":
        reached = extremes.reached_bounds(split.scaling)
        given = data.bounds if isinstance(data.bounds, dict) else {}
        bounds = chosen_bounds(series.schema, reached, ranks.once(series.valid_ranges), given)
        trained = replace(trained, bounds=bounds if np.isfinite(bounds).any() else None)
    notes = [*_advice(trained, data)]

    if initial and initial.inputs_in_words() == trained.inputs_in_words():
        trained = replace(
            trained, scaling=initial.scaling, anomalous=initial.anomalous, anomaly_share=initial.anomaly_share
        )
        notes.append("the fields are standardised as for training.initial_weights")
    elif initial:
        notes.append(
            warning(
                "weights-of-other-inputs",
                f"training.initial_weights were trained for {initial.inputs_in_words()}, but this job has "
                f"{trained.inputs_in_words()}",
            )
        )
        if not training.new_weights and data.changed == "refuse":
            raise SettingsError(f"{notes[-1]}. To take the weights nevertheless, set data.changed=accept")
    return trained, notes


def _with_anomalies(trained: TrainedFields) -> TrainedFields:
    assert trained.climatology
    climatology, scaling = trained.climatology, trained.scaling
    trained = replace(trained, anomalous=climatology.cyclic)
    whole = scaling.deviation[TARGET]
    deviation = np.where(trained.is_anomalous, np.maximum(climatology.size, _LEAST_ANOMALY * whole), whole)
    change = np.where(trained.is_anomalous, (climatology.change / deviation).clip(min=LEAST_CHANGE), scaling.change)
    scaling = replace(scaling, deviation={**scaling.deviation, TARGET: deviation}, change=change)
    return replace(trained, scaling=scaling, anomaly_share=deviation / whole)


def _advice(trained: TrainedFields, data: Data) -> Iterator[str]:
    assert trained.climatology
    schema, cyclic = trained.schema, trained.climatology.cyclic
    if cyclic and not data.anomalies:
        yield (
            named_note(
                "mean-has-cycle",
                f"the mean of {_names_of(schema, cyclic)} changes with the {trained.climatology.cycles.in_words()}: at "
                "long leads, the model may lose to that climatology unless it has data.anomalies=true",
            )
        )
    if (forcings := [variable.name for variable, _ in schema.channels(FORCING)]) and not data.future_forcings:
        yield named_note(
            "past-forcings",
            f"a step sees {listed(forcings)} only up to its start: data.future_forcings=true adds the predicted time",
        )


def choices_in_words(trained: TrainedFields, model: Model) -> list[str]:
    """For the header: what the settings of `model_settings` have come to."""
    schema, words = trained.schema, []
    if trained.anomalous and trained.climatology:
        by = trained.climatology.cycles.in_words() or "place"
        words.append(f"{_names_of(schema, trained.anomalous)} as anomalies from the mean by {by}")
    elif trained.settings["data.anomalies"]:
        words.append("no anomalies, since the training period shows no cycle")
    if trained.bounds is not None:
        words.append(bounds_in_words(schema, trained.bounds))
    if model.wrap and schema.is_global:
        words.append("longitudes that wrap only if its own layers do" if model.factory else "longitudes that wrap")
    return [f"the model has {'; '.join(words)}"] if words else []


def _names_of(schema: FieldSchema, channels: list[int]) -> str:
    places = schema.channels(TARGET)
    return listed([one.name for one, place in places if any(place.start <= at < place.stop for at in channels)])
