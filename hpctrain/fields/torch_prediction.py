"""`predict` for a run of task.kind="field_forecast"."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.formatting import count, duration
from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import shell_line
from hpctrain.errors import InputError, Preempted
from hpctrain.fields.forecast_layout import ForecastLayout
from hpctrain.fields.forecast_store import ForecastStore
from hpctrain.fields.torch_forecasts import FieldForecasts
from hpctrain.inference.progress import SampleProgress, tell_supervisor
from hpctrain.inference.restored_run import RestoredRun
from hpctrain.inference.settings import result_options
from hpctrain.launch.stop_relay import RelayedStopRequest
from hpctrain.security.access import Access
from hpctrain.train.outputs import SampleOutputs

_RECORD_SECONDS = 1.0  # a kill loses the starts of so long a time, or of one round


def write_forecasts(run: RestoredRun, given: argparse.Namespace, store: ForecastStore) -> int:
    """Return the exit code. All ranks."""
    ranks = run.world.ranks
    for flag, value in (("--keep", given.keep), ("--embeddings", given.embeddings)):
        if value:
            raise InputError(f"{flag} is not for forecasts of fields: omit it")
    _check_not_data(store.path, given.data or run.job.data.test_path or run.job.data.path)
    ranks.once(store.finished_origin)  # an occupied --out is refused before the data are read
    forecasts = FieldForecasts(run, given, needs_truth=False)
    forecasts.load_model()
    windows, trained = forecasts.windows, forecasts.task.trained
    axis = windows.period.series.axis
    listed = axis.with_series_of(windows.start_rows) if run.job.data.test_select else axis
    layout = ForecastLayout(trained.schema, listed, windows.start_rows, windows.leads, trained.mean_field.dtype)

    possible = windows.period.starts(run.job.data)[0]
    if starts := forecasts.task.starts:
        possible = possible[starts.among(axis, possible)]
        run.note(f"the starts are {axis.times.at(windows.start_rows).span_in_words()}")
    if num_left_out := len(np.setdiff1d(possible, windows.start_rows)):
        run.note(f"{count(num_left_out, 'start')} left out: the forcings end before the last of {windows.leads} leads")
    access = run.access
    if run.keyring.is_run_encrypted:
        access = access or Access(private=True)
        run.note(f"the forecasts are not encrypted; only {access} can read them")
    tell = partial(tell_supervisor, access, run.world.group.size // run.mesh.axes["data"])
    began = time.monotonic()
    with ExitStack() as stack:
        stack.enter_context(access.umask())
        num_done = ranks.once(partial(store.open, _origin(run, given, forecasts), layout, access, stack))
        if num_done is not None:
            stack.enter_context(access.umask(afresh(store.folder)))
            num_done = _write_rounds(run, forecasts, store, layout, num_done, tell)
            if num_done < len(windows):
                ranks.once(lambda: tell(num_done, "preempted"))
                run.say_stopped(f"{num_done:,} of {len(windows):,} starts")
                return Preempted.exit_code
            ranks.once(partial(store.finish, layout))
    ranks.once(lambda: tell(len(windows), "completed"))
    what = f"forecasts of {count(windows.leads, 'lead')} from {count(len(windows), 'start')}"
    if num_done is None:
        run.say(f"{store.path} already has these {what}")
    else:
        run.say(f"{store.path}: {what}, in {duration(time.monotonic() - began)}")
    return 0


def _check_not_data(out: Path, data: str) -> None:
    if not data:
        return
    is_inside = out.resolve().is_relative_to(Path(data).resolve()) and out.resolve() != Path(data).resolve()
    if is_inside or (not Path(data).exists() and out.absolute().match(str(Path(data).absolute()))):
        raise InputError(f"--out {out} would be read as a part of {data}: name another")


def _origin(run: RestoredRun, given: argparse.Namespace, forecasts: FieldForecasts) -> dict[str, Any]:
    options = result_options(given.settings) + (["--starts", given.starts] if given.starts else [])
    return {
        "run": str(run.run_dir.path),
        "checkpoint": given.checkpoint,
        "step": run.checkpoint.step,
        "weights": run.checkpoint.weights_digest,
        "data": given.data or "the validation data",
        "content": forecasts.windows.period.checksum,
        "starts": len(forecasts.windows),
        "leads": forecasts.windows.leads,
        "options": shell_line(options if given.ema else [*options, "--no-ema"]),
    }


def _write_rounds(
    run: RestoredRun,
    forecasts: FieldForecasts,
    store: ForecastStore,
    layout: ForecastLayout,
    num_done: int,
    tell: Callable[..., None],
) -> int:
    """Returns the number of starts that are recorded in the end."""
    ranks, total = run.world.ranks, len(forecasts.windows)
    if num_done:
        run.say(f"{store.folder} already has {num_done:,} of {count(total, 'start')}")

    def write(of_rank: list[SampleOutputs]) -> None:
        for computed in of_rank:
            values = forecasts.task.prediction_columns(computed.outputs, computed.targets).numpy()
            for number, forecast in zip(computed.ids.tolist(), values, strict=True):
                store.write(layout, number, forecast)

    def record(number: int) -> None:
        store.record(number)
        tell(number)

    ranks.once(partial(tell, num_done))
    recorded_at = time.monotonic()
    with RelayedStopRequest() as stop, closing(SampleProgress(total, num_done, is_shown=ranks.rank == 0)) as progress:
        for num_done, of_rank in forecasts.rounds(num_done):  # noqa: B020
            ranks.each(partial(write, of_rank))
            progress.show(num_done)
            votes = ranks.gather((bool(stop), ranks.rank == 0 and time.monotonic() - recorded_at > _RECORD_SECONDS))
            is_stopped, is_due = map(any, zip(*votes, strict=True))
            if is_stopped or is_due or num_done == total:
                ranks.once(partial(record, num_done))
                recorded_at = time.monotonic()
            if is_stopped:
                break
    return num_done
