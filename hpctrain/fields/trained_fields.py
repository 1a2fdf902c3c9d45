"""`TrainedFields`: what gives the weights of a forecast model their meaning. It is the state of the task."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np

from hpctrain.errors import CheckpointError
from hpctrain.fields.climatology import Climatology
from hpctrain.fields.scaling import FieldScaling
from hpctrain.fields.schema import ROLES, TARGET, FieldSchema
from hpctrain.job.settings import Data, Model

FORMAT = 2
"""Format 1 lacks the entries that have a default, also in its schema."""


def model_settings(data: Data, model: Model) -> dict[str, Any]:
    """Those that a resume cannot change, besides the variables and the history, by their names."""
    return {
        "data.select": data.select,
        "data.test_select": data.test_select,
        "data.anomalies": data.anomalies,
        "data.future_forcings": data.future_forcings,
        "data.bounds": data.bounds,
        "model.wrap": model.wrap,
    }


@dataclass(frozen=True)
class TrainedFields:
    """With it, later commands need no training data.

    Attributes:
        scaling: for the channels in `anomalous`, the deviation and the change are those of the anomalies.
        mean_field: of the targets over the training period, at each point, in the units of the files.
        period: the first and the last of the `FieldTimes.values` of training.
        history, rollout: the settings.
        settings: see `model_settings`.
        climatology: None if a run of format 1 has not seen its training data since.
        anomalous: the channels whose anomalies the model learns.
        anomaly_share: (channels, 1, 1), the deviation in `scaling` over that of the values; None without `anomalous`.
        bounds: (2, channels), the least and the greatest value of a forecast; None if there are none.
        first_rollout, grown_at: the roll-out that the run began with, and the step at which it last grew; 0 if never.
        trains_on_test_times: see `FieldReading`.
    """

    schema: FieldSchema
    scaling: FieldScaling
    mean_field: np.ndarray
    period: list[float]
    history: int
    rollout: int
    settings: dict[str, Any] = field(default_factory=lambda: model_settings(Data(), Model()))
    climatology: Climatology | None = None
    anomalous: list[int] = field(default_factory=list)
    anomaly_share: np.ndarray | None = None
    bounds: np.ndarray | None = None
    first_rollout: int = 0
    grown_at: int = 0
    trains_on_test_times: bool = True

    def to_state(self) -> dict[str, Any]:
        """For a checkpoint."""
        parts = {"schema": self.schema.to_state(), "scaling": asdict(self.scaling)}
        return {
            "format": FORMAT,
            **vars(self),
            **parts,
            "climatology": self.climatology and self.climatology.to_state(),
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> TrainedFields:
        """The reverse of `to_state`. Raises CheckpointError."""
        entries = {**state}
        if (version := entries.pop("format", None)) not in (1, FORMAT):
            raise CheckpointError(
                f'the checkpoint is not of task.kind="field_forecast" in a format up to {FORMAT}, but has the format '
                f"{version}"
            )
        schema, scaling = FieldSchema.from_state(entries.pop("schema")), FieldScaling(**entries.pop("scaling"))
        if entries.get("climatology"):
            entries["climatology"] = Climatology.from_state(entries["climatology"])
        return cls(schema, scaling, **entries)

    @property
    def num_forced_times(self) -> int:
        """The times whose forcings a step sees."""
        return self.history + bool(self.settings["data.future_forcings"])

    @property
    def is_anomalous(self) -> np.ndarray:
        """`anomalous`, as a mask of the shape (channels, 1, 1)."""
        return np.isin(np.arange(len(self.mean_field)), self.anomalous)[:, None, None]

    def offsets(self, phases: np.ndarray) -> np.ndarray:
        """The standardised climatology at these phases, from which a state counts; 0 for the other channels."""
        assert self.climatology
        offsets = self.scaling.standardised(TARGET, self.mean_field + self.climatology.departures(phases))
        return np.asarray(offsets * self.is_anomalous)

    def bounded(self, forecasts: np.ndarray) -> np.ndarray:
        """The model keeps its bounds only up to rounding. `forecasts`: (..., channels, height, width), in units."""
        return forecasts if self.bounds is None else np.clip(forecasts, *self.bounds[:, :, None, None])

    def inputs_in_words(self) -> str:
        """What the channels of the network stand for."""
        schema, names = self.schema, []
        for role in ROLES:
            units = [
                variable.units for variable, place in schema.channels(role) for _ in range(place.start, place.stop)
            ]
            names += [
                f"{name} [{unit}]" if unit else name
                for name, unit in zip(schema.channel_names(role), units, strict=True)
            ]
        words = f"{', '.join(names)}, with a history of {self.history} in steps of {schema.step.in_words()}"
        return words + "".join(
            f", {name}" for name in ("data.anomalies", "data.future_forcings") if self.settings[name]
        )
