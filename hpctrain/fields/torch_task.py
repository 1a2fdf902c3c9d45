"""`FieldForecast`: the task of task.kind="field_forecast"."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Self

import numpy as np
import torch
from torch.utils.data import default_collate

from hpctrain.base.formatting import count
from hpctrain.base.notes import named_note
from hpctrain.checkpoint.best import keep
from hpctrain.checkpoint.manifest import name_of
from hpctrain.collectives.group import Group
from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.data.sources.source import ColumnUse
from hpctrain.errors import SettingsError
from hpctrain.fields.choice import Choice
from hpctrain.fields.climatology import Climatology, fit_climatology
from hpctrain.fields.periods import FieldPeriod, FieldReading, held_out_rows
from hpctrain.fields.pictures import named_map
from hpctrain.fields.preparation import choices_in_words, prepare
from hpctrain.fields.schema import CONSTANT, FORCING, ROLES, TARGET
from hpctrain.fields.selection import FieldSelection, Starts
from hpctrain.fields.series import FieldSeries
from hpctrain.fields.time_axis import label_in_words
from hpctrain.fields.torch_roll_out import build_roll_out
from hpctrain.fields.torch_windows import FieldWindows
from hpctrain.fields.trained_fields import TrainedFields, model_settings
from hpctrain.job.settings import Job
from hpctrain.layout.rank_group import ALONE
from hpctrain.train.task_kind import IncludedTask

if TYPE_CHECKING:
    from hpctrain.run.run import Run

_MADE_UP_LEADS = 2
_WARMUP_STEPS = 200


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
    reads_in_thread = True
    trained: TrainedFields

    def __init__(self, job: Job, group: Group, saved: Mapping[str, Any], *, is_resumed: bool) -> None:
        """`saved`: the `state_dict()` that belongs to the weights that will be loaded. Raises InputError."""
        super().__init__()
        self._reading = FieldReading(job.data, group)
        self._job = job
        self._initial = TrainedFields.from_state(saved) if saved and not is_resumed else None
        self._is_resumed = is_resumed
        self._climatology: Climatology | None = None
        self._rollout = job.training.rollout
        self._use: _ForecastUse | None = None
        self._growth: dict[str, Any] = {}  # entries of `trained`, if this start has a longer roll-out
        if is_resumed:
            self.load_state_dict(saved)
            self._check_same_inputs()
            self._reading = replace(self._reading, trains_on_test_times=self.trained.trains_on_test_times)

    @classmethod
    def of_job(cls, job: Job, group: Group, saved: Mapping[str, Any], *, is_resumed: bool) -> Self:
        """See `IncludedTask`."""
        return cls(job, group, saved, is_resumed=is_resumed)

    @classmethod
    def check_job(cls, job: Job) -> None:
        """Checks what the coordinates of the files show."""
        data = job.data
        if data.path:
            series = FieldSeries(data.path, FieldSelection(data), ALONE)
            held_out_rows(series, data)
            if data.test_path:
                FieldSeries(data.test_path, FieldSelection(data, series.schema, is_other=True), ALONE)

    def _check_same_inputs(self) -> None:
        data, variables = self._job.data, self.trained.schema.variables
        pairs = {
            "data.target": ([variable.name for variable in variables if variable.role == TARGET], data.targets),
            "data.features": (sorted(variable.name for variable in variables), sorted(data.field_names)),
            "data.history": (self.trained.history, data.history),
            **{name: (self.trained.settings[name], now) for name, now in model_settings(data, self._job.model).items()},
        }
        for name, (before, now) in pairs.items():
            if before != now:
                raise SettingsError(
                    f"the model was trained with {name}={before}, and cannot take {now}: restore that, or start again "
                    "in another run.dir"
                )

    def state_dict(self) -> dict[str, Any]:
        """See `TrainedFields`."""
        return replace(self.trained, rollout=self._rollout, **self._growth).to_state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """The roll-out stays that of this start, and so does a climatology that the state lacks."""
        loaded = TrainedFields.from_state(state)
        self.trained = replace(loaded, climatology=loaded.climatology or self._climatology)

    def use_for(self, leads: int | None, starts: str | None = None, *, needs_truth: bool) -> None:
        """Choose the windows for validation and of `read_data`. By default they have the leads of training."""
        self._rollout = self.trained.rollout
        self._use = _ForecastUse(leads or self._rollout, needs_truth)
        chosen = (
            Starts(Choice.of("--starts", starts.split(",")), self.trained.history - 1, self._use.leads)
            if starts
            else None
        )
        self._reading = replace(self._reading, is_in_order=True, starts=chosen)

    @property
    def starts(self) -> Starts | None:
        """Those of `use_for`."""
        return self._reading.starts

    def adapted_rate(self, rate: Callable[[int, int], float], run: Run) -> Callable[[int, int], float]:
        """A longer roll-out has far larger gradients than Adam remembers, and bears smaller steps. All ranks."""
        trained = self.trained
        first, grown_at = trained.first_rollout or trained.rollout, trained.grown_at
        share = min(first / self._rollout, 1)
        if run.checkpoint and self._rollout > trained.rollout:
            grown_at, name = run.checkpoint.step, name_of(run.checkpoint.step)
            self._growth = {"first_rollout": first, "grown_at": grown_at}
            marker = run.session.world.ranks.once(lambda: keep(run.run_dir.checkpoints, name))
            run.note(
                f"for the longer roll-out, the rate rises over {_WARMUP_STEPS} steps to {share:.3g} times that of "
                f"the schedule. The checkpoint before it is kept until you remove {marker}"
            )
        if not grown_at:
            return rate
        return lambda step, total: rate(step, total) * share * min(max(step + 1 - grown_at, 1) / _WARMUP_STEPS, 1)

    def datasets(self) -> tuple[Any, FieldWindows | None]:
        """Near the end of a series, a training window has fewer leads. So their number stays if the roll-out grows."""
        split, validation = self._reading.open_training(self.trained.schema if self._is_resumed else None)
        training = FieldWindows(self._reading, split.training, split.scaling, 1 if self._use else self._rollout, 1)
        advice: list[str] = []
        if not self._is_resumed:
            sections = self._job.data, self._job.model, self._job.training
            self.trained, advice = prepare(split, *sections, self._initial, self._reading.new_ranks())
        elif self.trained.climatology is None:
            self._climatology, _ = fit_climatology(split.training, self.trained.mean_field, self._reading.new_ranks())
            self.trained = replace(self.trained, climatology=self._climatology)
        self._as_trained(training)
        windows = self._complete_windows(validation) if validation else None

        series, schema = split.training.series, self.trained.schema
        periods = f"training from {split.training.in_words()}"
        if validation:
            periods += f", validation from {validation.in_words()}"
            if held_out := self._job.data.test_select:
                periods += f" (training leaves out {', '.join(f'{key}={value}' for key, value in held_out.items())})"
            # The loss of a longer roll-out cannot be compared with earlier ones.
            self.test_fingerprint = f"{validation.checksum:x}-{self._rollout}"
        self.fingerprint["values or times of the fields"] = split.training.checksum
        num_series = f"{len(series.axis.labels):,} series" if len(series.axis.labels) > 1 else "one series"
        layout = f"{num_series} of {schema.grid_in_words()}, in steps of {schema.step.in_words()}"
        self.report += [
            named_note("fields-layout", f"{layout}: {periods}"),
            *choices_in_words(self.trained, self._job.model),
            *series.notes,
            *advice,
        ]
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

    def _as_trained(self, windows: FieldWindows) -> FieldWindows:
        windows.scaling, windows.offsets = (
            self.trained.scaling,
            self.trained.offsets if self.trained.anomalous else None,
        )
        return windows

    def _complete_windows(self, period: FieldPeriod) -> FieldWindows:
        use = self._use or _ForecastUse(self._rollout, needs_truth=True)
        true_leads = use.leads if use.needs_truth else 0
        return self._as_trained(
            FieldWindows(self._reading, period, self.trained.scaling, use.leads, true_leads, self.starts)
        )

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
        return f"{self._job.model.factory or 'unet'} over {count(self._rollout, 'step')}"

    def model(self) -> torch.nn.Module:
        """See `RollOut`."""
        return build_roll_out(self._job.model, self.trained, self._job.run.seed)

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
        if self.trained.anomalous and self.trained.climatology:
            decay = torch.from_numpy((self.trained.climatology.damping - 1) * self.trained.is_anomalous) / change
            batch["climatology"] = windows["climatology"].flatten(1, 2)
            batch["decay"] = decay.repeat(len(samples), 1, 1, 1)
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
        states = state + outputs.cpu().numpy() * scaling.change
        if self.trained.anomalous:
            states += batch["climatology"].cpu().numpy().reshape(len(states), -1, *states.shape[2:])[:, 1:]
        forecasts = self.trained.bounded(scaling.in_units(states))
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
            "forcings": random.normal(size=(trained.num_forced_times + _MADE_UP_LEADS - 1, *forcings)),
            "constants": random.normal(size=constants),
        }
        if trained.anomalous:
            sample["climatology"] = random.normal(size=(_MADE_UP_LEADS + 1, *targets))
        return [{name: torch.from_numpy(values).float() for name, values in sample.items()}]

    def name_sample(self, dataset: FieldWindows, index: int) -> str:
        """Return the time at which the window starts, and its series if there are several."""
        axis, row = dataset.period.series.axis, dataset.start_rows[index]
        return f"the forecast from {axis.times.in_words(row)} {label_in_words(axis.labels[axis.series[row]])}".rstrip()

    def describe_sample(self, sample: Any) -> SampleView:
        """For `hpctrain preview`: each variable with its scaling, and a map of its first level at the start."""
        schema, scaling = self.trained.schema, self.trained.scaling
        state = sample["states"][-1] + (sample["climatology"][0] if self.trained.anomalous else 0)
        at_start = {
            TARGET: np.where(sample["mask"], state, np.nan),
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
                if role == TARGET and first in self.trained.anomalous:
                    text += ", of its anomalies"
                if first in scaling.masked[role]:
                    text += ", with a mask"
                if schema.levels(variable):
                    text += f", the first of {channels.stop - first} levels"
                parts.append((LEARNED if role == TARGET else role, text))
                values = at_start[role][first] * deviation[first] + mean[first]
                maps.append(named_map(schema, f"{names[first]} ({role})", values, variable.units))
        return SampleView(parts, maps=maps)
