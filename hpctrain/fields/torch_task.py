"""`FieldForecast`: the task of task.kind="field_forecast"."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
import torch
from torch.utils.data import default_collate

from hpctrain.base.formatting import count
from hpctrain.collectives.group import Group
from hpctrain.data.sample_view import LEARNED, NamedMap, SampleView
from hpctrain.data.sources.source import ColumnUse
from hpctrain.errors import SettingsError
from hpctrain.fields.periods import FieldPeriod, FieldReading, SplitSeries
from hpctrain.fields.pictures import north_up
from hpctrain.fields.schema import CONSTANT, FORCING, ROLES, TARGET
from hpctrain.fields.series import FieldSeries
from hpctrain.fields.torch_roll_out import build_roll_out
from hpctrain.fields.torch_windows import FieldWindows
from hpctrain.fields.trained_fields import TrainedFields
from hpctrain.job.settings import Data, Job
from hpctrain.layout.rank_group import ALONE
from hpctrain.train.task_kind import IncludedTask

_MADE_UP_LEADS = 2


@dataclass(frozen=True)
class _ForecastUse:
    """The windows of `evaluate` and `predict`."""

    leads: int
    needs_truth: bool


class FieldForecast(IncludedTask):
    """See `IncludedTask`.

    Attributes:
        trained: from the checkpoint, or from `datasets`.
    """

    factory_arguments = ("in_channels", "out_channels")
    trained: TrainedFields

    def __init__(self, job: Job, group: Group, saved: Mapping[str, Any], *, is_resumed: bool) -> None:
        """`saved`: the `state_dict()` that belongs to the weights that will be loaded. Raises InputError."""
        super().__init__()
        self._reading = FieldReading(job.data, group)
        self._model, self._training, self._seed = job.model, job.training, job.run.seed
        self._initial = TrainedFields.from_state(saved) if saved and not is_resumed else None
        self._is_resumed = is_resumed
        self._rollout = job.training.rollout
        self._use: _ForecastUse | None = None
        if is_resumed:
            self.load_state_dict(saved)
            self._check_same_inputs(job.data)

    @classmethod
    def of_job(cls, job: Job, group: Group, saved: Mapping[str, Any], *, is_resumed: bool) -> Self:
        """See `IncludedTask`."""
        return cls(job, group, saved, is_resumed=is_resumed)

    @classmethod
    def check_job(cls, job: Job) -> None:
        """Checks what the coordinates of the files show."""
        data = job.data
        if data.path:
            series = FieldSeries(data.path, data, ALONE, None)
            if data.test_path:
                FieldSeries(data.test_path, data, ALONE, series.schema)

    def _check_same_inputs(self, data: Data) -> None:
        variables = self.trained.schema.variables
        pairs = {
            "data.target": ([variable.name for variable in variables if variable.role == TARGET], data.targets),
            "data.features": (sorted(variable.name for variable in variables), sorted(data.field_names)),
            "data.history": (self.trained.history, data.history),
        }
        for name, (before, now) in pairs.items():
            if before != now:
                raise SettingsError(
                    f"the model was trained with {name}={before}, and cannot take {now}: restore that, or start again "
                    "in another run.dir"
                )

    def state_dict(self) -> dict[str, Any]:
        """See `TrainedFields`."""
        return replace(self.trained, rollout=self._rollout).to_state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """The roll-out stays that of this start."""
        self.trained = TrainedFields.from_state(state)

    def use_for(self, leads: int | None, *, needs_truth: bool) -> None:
        """Let the windows for validation and of `read_data` have so many leads; by default those of training."""
        self._rollout = self.trained.rollout
        self._reading = replace(self._reading, is_in_order=True)
        self._use = _ForecastUse(leads or self._rollout, needs_truth)

    def datasets(self) -> tuple[Any, FieldWindows | None]:
        """Near the end of a series, a training window has fewer leads. So their number stays if the roll-out grows."""
        split, validation = self._reading.open_training(self.trained.schema if self._is_resumed else None)
        training = FieldWindows(self._reading, split.earlier, split.scaling, 1 if self._use else self._rollout, 1)
        if not self._is_resumed:
            self.trained = self._trained_on(split)
        training.scaling = self.trained.scaling
        windows = self._complete_windows(validation) if validation else None

        series, schema = split.earlier.series, self.trained.schema
        periods = f"training from {split.earlier.in_words()}"
        if validation:
            periods += f", validation from {validation.in_words()}"
            # The loss of a longer roll-out cannot be compared with earlier ones.
            self.test_fingerprint = f"{validation.checksum:x}-{self._rollout}"
        self.fingerprint["values or times of the fields"] = split.earlier.checksum
        num_series = f"{len(series.axis.labels):,} series" if len(series.axis.labels) > 1 else "one series"
        layout = f"{num_series} of {schema.grid_in_words()}, in steps of {schema.step.in_words()}"
        self.report += [f"{layout}: {periods}", *series.notes]
        if validation and self._is_resumed and self._rollout != self.trained.rollout:
            self.report.append(
                f"the loss now goes through {count(self._rollout, 'step')} instead of {self.trained.rollout}, so the "
                "validation counts as one on other data"
            )
        if validation and validation.series is not series:
            self.report += validation.series.notes
        names = [variable.name for variable in schema.variables]
        targets = ", ".join(variable.name for variable, _ in schema.channels(TARGET))
        self.column_use = ColumnUse(tuple(names), targets, tuple(series.unused))
        return training, windows

    def _trained_on(self, split: SplitSeries) -> TrainedFields:
        assert split.mean_field is not None, "a first start has no record of a survey"
        series = split.earlier.series
        period = series.axis.times.values[[*split.earlier.first_and_last()]].tolist()
        mean_field = split.mean_field.astype(series.dtypes[TARGET])
        trained = TrainedFields(series.schema, split.scaling, mean_field, period, self._reading.settings.history, 0)
        if self._initial is None:
            return trained
        if self._initial.inputs_in_words() == trained.inputs_in_words():
            self.report.append("the fields are standardised as for training.initial_weights")
            return replace(trained, scaling=self._initial.scaling)
        difference = (
            f"training.initial_weights were trained for {self._initial.inputs_in_words()}, but this job has "
            f"{trained.inputs_in_words()}"
        )
        if not self._training.new_weights and self._reading.settings.changed == "refuse":
            raise SettingsError(f"{difference}. To take the weights nevertheless, set data.changed=accept")
        self.report.append(difference)
        return trained

    def _complete_windows(self, period: FieldPeriod) -> FieldWindows:
        use = self._use or _ForecastUse(self._rollout, needs_truth=True)
        return FieldWindows(self._reading, period, self.trained.scaling, use.leads, use.leads if use.needs_truth else 0)

    def read_data(self, path: str) -> FieldWindows:
        """The windows of other data, without `datasets` before."""
        windows = self._complete_windows(self._reading.open_whole(path, self.trained.schema))
        self.report += windows.period.series.notes
        return windows

    @property
    def data_name(self) -> str:
        """For the header."""
        data = self._reading.settings
        return data.path or data.source

    @property
    def model_name(self) -> str:
        """For the header."""
        return f"{self._model.factory or 'unet'} over {count(self._rollout, 'step')}"

    def model(self) -> torch.nn.Module:
        """See `RollOut`."""
        trained = self.trained
        targets, forcings, constants = (len(trained.scaling.mean[role]) for role in ROLES)
        num_channels = trained.history * (targets + forcings) + constants + len(trained.scaling.masked[TARGET])
        change = torch.tensor(trained.scaling.change.tolist())
        return build_roll_out(self._model, (num_channels, *trained.schema.shape), change, trained.history, self._seed)

    def collate(self, samples: list[Any]) -> dict[str, torch.Tensor]:
        """The arguments of `RollOut` that have channels, and the true "future" in the units of its outputs."""
        windows, scaling = default_collate(samples), self.trained.scaling
        states, change = windows["states"], torch.from_numpy(scaling.change).float()
        batch = {
            "state": states[:, -1].contiguous(),
            "mask": windows["mask"],
            "changes": (states.diff(dim=1) / change).flatten(1, 2),
            "forcings": windows["forcings"].flatten(1, 2),
            "constants": torch.cat([windows["constants"], windows["mask"][:, scaling.masked[TARGET]]], 1),
            "future": (windows["future"] - states[:, -1:]) / change,
            "weights": windows["weights"],
        }
        return {name: values for name, values in batch.items() if values.numel()}

    def inputs(self, batch: Any) -> dict[str, Any]:
        """See `RollOut.forward`."""
        arguments = {name: values for name, values in batch.items() if name not in ("future", "weights")}
        return {**arguments, "leads": batch["future"].shape[1]}

    def loss(self, outputs: Any, batch: Any) -> torch.Tensor:
        """The squared error over all unmasked points and leads. At one lead, persistence has a loss of about 1."""
        errors: torch.Tensor = (outputs - batch["future"]).square() * batch["weights"]
        return errors.flatten(1).sum(1)

    def weights(self, batch: Any) -> torch.Tensor:
        """The unmasked area of all channels and leads."""
        weights: torch.Tensor = batch["weights"]
        return weights.flatten(1).sum(1)

    def prediction_columns(self, outputs: Any, batch: Any) -> torch.Tensor:
        """The forecasts, (samples, leads, channels, height, width), in the units of the files and NaN where masked."""
        scaling = self.trained.scaling
        state, mask = (batch[name].cpu().numpy()[:, None] for name in ("state", "mask"))
        forecasts = scaling.in_units(state + outputs.cpu().numpy() * scaling.change)
        return torch.from_numpy(np.where(mask > 0, forecasts, np.nan).astype(self.trained.mean_field.dtype))

    def canary_samples(self) -> list[dict[str, torch.Tensor]]:
        """A made-up window, which shows without any data whether a rebuilt model is the same."""
        trained, random = self.trained, np.random.RandomState(0)
        targets, forcings, constants = ((len(trained.scaling.mean[role]), *trained.schema.shape) for role in ROLES)
        steps = random.normal(size=(trained.history, *targets)) * trained.scaling.change
        sample = {
            "states": random.normal(size=targets) + steps.cumsum(0),
            "future": np.zeros((_MADE_UP_LEADS, *targets)),
            "weights": np.ones((_MADE_UP_LEADS, *targets)) * trained.schema.areas(),
            "mask": np.ones(targets),
            "forcings": random.normal(size=(trained.history + _MADE_UP_LEADS - 1, *forcings)),
            "constants": random.normal(size=constants),
        }
        return [{name: torch.from_numpy(values).float() for name, values in sample.items()}]

    def describe_sample(self, sample: Any) -> SampleView:
        """For `hpctrain preview`: each variable with its scaling, and a map of its first level at the start."""
        schema, scaling = self.trained.schema, self.trained.scaling
        at_start = {
            TARGET: np.where(sample["mask"], sample["states"][-1], np.nan),
            FORCING: sample["forcings"][self.trained.history - 1].numpy(),
            CONSTANT: sample["constants"].numpy(),
        }
        parts, maps = [], []
        for role in ROLES:
            mean, deviation, names = scaling.mean[role], scaling.deviation[role], schema.channel_names(role)
            for variable, channels in schema.channels(role):
                first = channels.start
                text = f"{names[first]}: mean {mean[first].item():.4g}, deviation {deviation[first].item():.4g}"
                if role == TARGET:
                    text += f", change in a step {(deviation * scaling.change)[first].item():.4g}"
                text += f" {variable.units}".rstrip()
                if first in scaling.masked[role]:
                    text += ", with a mask"
                if schema.levels(variable):
                    text += f", the first of {channels.stop - first} levels"
                parts.append((LEARNED if role == TARGET else role, text))
                values = at_start[role][first] * deviation[first] + mean[first]
                maps.append(NamedMap(f"{names[first]} ({role})", north_up(schema, values), variable.units))
        return SampleView(parts, maps=maps)
