"""`evaluate` for a run of task.kind="field_forecast"."""

from __future__ import annotations

import argparse
from contextlib import closing, suppress
from functools import partial

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.base.notes import warning
from hpctrain.comm.operation import Op
from hpctrain.errors import SettingsError
from hpctrain.fields.pictures import draw_curves, draw_maps
from hpctrain.fields.schema import TARGET
from hpctrain.fields.scores import SUMS, FieldScores, error_sums
from hpctrain.fields.selection import chosen_rows
from hpctrain.fields.time_axis import label_in_words
from hpctrain.fields.torch_forecasts import FieldForecasts
from hpctrain.inference.evaluation import Evaluation
from hpctrain.inference.progress import SampleProgress
from hpctrain.inference.restored_run import RestoredRun
from hpctrain.train.outputs import host_copy

MAPS = "-maps"


def evaluate_fields(run: RestoredRun, given: argparse.Namespace, data_name: str) -> Evaluation:
    """All ranks; only that of rank 0 has pictures."""
    forecasts = FieldForecasts(run, given, needs_truth=True)
    forecasts.load_model()
    task, windows, world = forecasts.task, forecasts.windows, run.world.group
    trained, axis = task.trained, windows.period.series.axis
    shown = len(windows) // 2  # the window of the maps
    last_lead = None
    sums = np.zeros((len(SUMS), windows.leads, len(windows.channels)))
    with closing(SampleProgress(len(windows), 0, is_shown=world.rank == 0)) as progress:
        for num_done, of_rank in forecasts.rounds():
            for computed in of_rank:
                outputs, batch = host_copy((computed.outputs, computed.targets))
                for place, number in enumerate(computed.ids.tolist()):
                    sample = {name: values[place] for name, values in batch.items()}
                    phases = windows.clock.phases(windows.start_rows[number], np.arange(windows.leads + 1))
                    sums += error_sums(trained, outputs[place], sample, phases)
                    if number == shown:
                        last_lead = (
                            task.prediction_columns(computed.outputs, computed.targets)[place, -1].numpy().copy()
                        )
            progress.show(num_done)
    scores = FieldScores(trained, world.all_reduce(sums, Op.SUM))

    times = axis.times.values[windows.start_rows]
    notes = [*scores.notes()]
    is_seen = (trained.period[0] <= times) & (times < trained.period[1])
    if test_select := run.job.data.test_select:
        with suppress(SettingsError):  # other data need not have these series
            is_seen &= ~chosen_rows(axis, test_select, data_name)[windows.start_rows]
    if (num_seen := np.count_nonzero(is_seen)) and (given.data or trained.trains_on_test_times):
        notes.append(
            warning(
                "evaluated-on-training-data",
                f"{num_seen:,} of the starts lie in the period of training, so the model may have seen them",
            )
        )
    heading = f"{count(len(windows), 'start')} of {data_name}, with times from {windows.period.in_words()}"
    if given.starts:
        heading = f"{count(len(windows), 'start')} of {data_name}, {axis.times.at(windows.start_rows).span_in_words()}"
    lines = [heading, trained.schema.grid_in_words(), *scores.lines()]
    evaluation = Evaluation(len(windows), lines, scores.as_json(), notes=notes)

    for forecast in world.comm.gather_objects(last_lead, root=0):
        if forecast is not None:
            row = int(windows.start_rows[shown])
            (truth,) = windows.period.series.read(TARGET, np.array([row + windows.leads]))
            start = ", ".join(filter(None, [axis.times.in_words(row), label_in_words(axis.labels[axis.series[row]])]))
            title = f"Forecast from {start}, at a lead of {trained.schema.step.in_words(windows.leads)}"
            evaluation.pictures[""] = partial(draw_curves, scores, f"Root mean squared error over {heading}")
            evaluation.pictures[MAPS] = partial(draw_maps, trained.schema, truth, forecast, title)
    return evaluation
