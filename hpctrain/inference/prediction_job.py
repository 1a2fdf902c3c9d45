"""One start of `predict`: checks the run, the data and the folder, and only then writes."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hpctrain.base.formatting import count, duration
from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import shell_line
from hpctrain.base.url import without_credentials
from hpctrain.data.sources.marks import notes_on_replaced
from hpctrain.errors import EnvironmentProblem, InputError, Preempted
from hpctrain.inference.folder import PredictionFolder
from hpctrain.inference.inputs import PredictionInputs
from hpctrain.inference.predictor import Predictor
from hpctrain.inference.progress import SampleProgress, tell_supervisor
from hpctrain.inference.restored_run import RestoredRun
from hpctrain.inference.settings import result_options
from hpctrain.launch.stop_relay import RelayedStopRequest
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.security.access import Access
from hpctrain.train.job_task import TaskOnRank


def write_predictions(
    run: RestoredRun,
    given: argparse.Namespace,
    open_inputs: Callable[[Sequence[str]], PredictionInputs],
    prepare_batches: Callable[[TaskOnRank, PredictionInputs], int],
) -> int:
    """Return the exit code. All ranks. For the two functions see `KindCommands`."""
    world = run.world
    ranks = world.ranks
    if find_spec("pyarrow") is None:
        raise EnvironmentProblem('predict writes Parquet, which needs pyarrow: pip install "hpctrain[data]"')
    folder = PredictionFolder(given.out.expanduser())
    _check_outside(folder.path, "--data", given.data)
    kept = [*dict.fromkeys(name.strip() for names in given.keep for name in names.split(",") if name.strip())]
    with ExitStack() as stack:
        stack.enter_context(run.keyring.in_use())
        access = run.access
        if not given.data:
            _check_outside(folder.path, "data.path", run.job.data.path)
            _check_outside(folder.path, "data.test_path", run.job.data.test_path)
        inputs = open_inputs(kept)
        ranks.each(lambda: _check_kept(inputs, kept))
        _check_mesh(given, run, inputs)
        folder.accepts_changes = run.job.data.changed == "accept"
        record = _record(given, run, inputs, kept)
        ranks.once(lambda: folder.check(record))
        part = run.divide(inputs.data)
        run.check_prediction(part)
        batch_size = prepare_batches(part, inputs)
        inputs.name_classes(part.engine)
        tap = None
        if given.embeddings:
            from hpctrain.inference.torch_embeddings import LayerTap

            tap = LayerTap(part.engine.module, given.embeddings, reconstructs=run.job.reconstructs)
        if run.keyring.is_run_encrypted or run.keyring.data_keys:
            access = access or Access(private=True)
            run.note(f"the predictions are not encrypted; only {access} can read them")
        stack.enter_context(access.umask())
        missing = ranks.once(lambda: folder.open({**record, "code": _own_code()}, access, stack))
        stack.enter_context(access.umask(afresh(folder.path)))
        predictor = Predictor(part, inputs, missing, batch_size, kept, tap)
        if dimensions := inputs.prediction_metadata.get("dimensions"):
            run.note(f"each prediction has the dimensions {dimensions}, with coordinates in the order of training")
        tell = partial(tell_supervisor, access, world.group.size // run.mesh.axes["data"])
        return _run_rounds(run, predictor, folder, len(inputs), tell)


def _check_outside(out: Path, name: str, data: str) -> None:
    if data and Path(data).is_dir() and out.resolve().is_relative_to(Path(data).resolve()):
        raise InputError(f"--out {out} is inside {name} {data}, and would be read as data: name another")


def _check_kept(inputs: PredictionInputs, kept: Sequence[str]) -> None:
    """Raise InputError for columns that the data lack, or that Parquet cannot hold."""
    import pyarrow as pa

    from hpctrain.inference.pyarrow_schema import join_tables

    join_tables([pa.table(inputs.kept(range(0), kept))])


def _check_mesh(given: argparse.Namespace, run: RestoredRun, inputs: PredictionInputs) -> None:
    """Raises InputError for predictions that this mesh cannot make."""
    divided = [axis for axis in ("pipeline", "domain", "experts", "tensor") if run.mesh.axes[axis] > 1]
    if given.embeddings and divided:
        raise InputError(f"--embeddings needs whole layers: omit parallel.{divided[0]}, or use parallel.shard")
    if run.job.parallel.shard == "parameters":
        divided.insert(0, "shard")
    if inputs.calls_model and divided and divided[0] != "tensor":
        raise InputError(
            f"with parallel.{divided[0]} all ranks must make the same passes, but this task calls the model itself to "
            "predict: omit it, or use parallel.tensor"
        )


def _record(
    given: argparse.Namespace, run: RestoredRun, inputs: PredictionInputs, kept: Sequence[str]
) -> dict[str, Any]:
    options = result_options(given.settings)
    flags = {"--keep": ",".join(kept), "--embeddings": given.embeddings, "--max-new-tokens": given.max_new_tokens}
    options += [f"{flag}={value}" for flag, value in flags.items() if value]
    return {
        "run": str(run.run_dir.path),
        "checkpoint": given.checkpoint,
        "step": run.checkpoint.step,
        "weights": run.checkpoint.weights_digest,
        "data": without_credentials(given.data) or "the validation data",
        "content": inputs.identity,
        "missing": run.job.data.missing,
        "samples": len(inputs),
        "options": shell_line(options if given.ema else [*options, "--no-ema"]),
    }


def _own_code() -> dict[str, list[int]]:
    """Return the checksums of the user's modules. Call it once the task and the model are created."""
    code = CodeRecord()
    code.add_modules()
    return code.checksums


def _run_rounds(
    run: RestoredRun, predictor: Predictor, folder: PredictionFolder, total: int, tell: Callable[..., None]
) -> int:
    from hpctrain.inference.pyarrow_part_writer import PartWriter

    ranks = run.world.ranks
    began = time.monotonic()
    num_before = predictor.num_done
    if predictor.num_done:
        run.say(f"{folder.path} already has {predictor.num_done:,} of {count(total, 'sample')}")
    writer = PartWriter(folder, ranks)
    progress = SampleProgress(total, predictor.num_done, is_shown=ranks.rank == 0)
    with RelayedStopRequest() as stop, closing(progress):
        while predictor.num_done < total and not any(ranks.gather(bool(stop))):
            if ranks.rank == 0:
                tell(predictor.num_done)
            predictor.run_round(writer, progress.show)
    for note in notes_on_replaced(predictor.count_replaced()):
        run.note(note)
    if num_incomplete := predictor.count_incomplete():
        fate = "the training means replace them" if run.job.data.missing == "impute" else "their predictions are null"
        samples = count(predictor.num_done - num_before, "sample")
        run.note(f"values are missing in {num_incomplete:,} of {samples}: {fate} (data.missing)")
    if predictor.num_done < total:
        ranks.once(lambda: tell(predictor.num_done, "preempted"))
        run.say_stopped(f"{predictor.num_done:,} of {total:,} samples")
        return Preempted.exit_code
    writer.finish()
    ranks.once(lambda: tell(total, "completed"))
    run.say(f"{folder.path}: predictions for {count(total, 'sample')}, in {duration(time.monotonic() - began)}")
    return 0
