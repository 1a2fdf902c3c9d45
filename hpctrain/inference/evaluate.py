"""`python -m hpctrain evaluate RUN [--data PATH] [--out FILE]`: score a checkpoint on labelled data."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from hpctrain.base.importing import importing
from hpctrain.base.url import without_credentials
from hpctrain.base.whole_file import why_not_written, write_json
from hpctrain.errors import EnvironmentProblem, InputError
from hpctrain.inference.command import common_parser, run_on_ranks
from hpctrain.inference.evaluation import Evaluation
from hpctrain.launch.fast_exit import fast_exit
from hpctrain.launch.hash_seed import restart_with_hash_seed
from hpctrain.security.access import Access

if TYPE_CHECKING:
    from hpctrain.inference.restored_run import RestoredRun
    from hpctrain.launch.world import World

_DESCRIPTION = """\
Score a run on labelled data, with all ranks. The run is only read, and may still be training:

  mpirun -n 8 python -m hpctrain evaluate runs/rain --checkpoint best --data test.csv --out scores.json

For a classifier, scores.png beside that file has the confusion matrix. For forecasts of fields it has the
error by lead, and scores-maps.png has one forecast beside the truth.
"""
_OF_RANKS = ("run.", "comm.", "parallel.", "checkpoint.")  # settings that change no score


def main(arguments: Sequence[str] | None = None) -> int:
    """Evaluate; return the exit code."""
    parser = common_parser("evaluate", _DESCRIPTION)
    parser.add_argument("--data", default="", metavar="PATH", help="default: the validation data of the run")
    parser.add_argument("--out", type=Path, metavar="FILE", help="a new JSON file; default: only print the scores")
    return run_on_ranks(parser, arguments, _evaluate)


def _evaluate(given: argparse.Namespace, world: World) -> int:
    with importing():  # NumPy must wait until the ranks have chosen their threads
        from hpctrain.inference.file_digest import files_digest
        from hpctrain.inference.kind_commands import commands_for
        from hpctrain.inference.progress import tell_supervisor
        from hpctrain.inference.restored_run import RestoredRun

    ranks = world.ranks
    run = RestoredRun(given, world)
    commands = commands_for(run, given)
    access = run.access
    tell = partial(tell_supervisor, access, world.group.size // run.mesh.axes["data"])
    with closing(run), run.keyring.in_use(), access.umask():
        if given.out:
            given.out = given.out.expanduser()
            ranks.once(lambda: _check_writable(given.out, access, commands.pictures))
        ranks.once(tell)
        evaluation = commands.evaluate(without_credentials(given.data) or "the validation data")
        run.check_evaluated_samples()
        for line in ["", *evaluation.lines]:
            run.say(line)
        for note in evaluation.notes:
            run.note(note)
        if given.out:
            is_file = given.data and ranks.once(Path(given.data).exists)  # a task may take any name for a path
            digest = files_digest(given.data, ranks) if is_file else ""
            ranks.once(lambda: _write(run, evaluation, given, digest))
    ranks.once(lambda: tell(status="completed"))
    return 0


def _picture_beside(out: Path, ending: str) -> Path:
    return out.with_name(f"{out.name.removesuffix('.json')}{ending}.png")


def _check_writable(out: Path, access: Access, endings: Sequence[str]) -> None:
    """Raise InputError now, and not after an evaluation of hours."""
    pictures = [_picture_beside(out, ending) for ending in endings]
    try:
        for occupied in filter(Path.exists, [out, *pictures]):
            raise InputError(f"{occupied} already exists: name another file with --out, or remove it")
        access.make_parents(out)
        TemporaryFile(dir=out.parent).close()
    except OSError as error:
        raise EnvironmentProblem(f"{out} cannot be written: {why_not_written(error, out)}") from None


def _write(run: RestoredRun, evaluation: Evaluation, given: argparse.Namespace, data_digest: str) -> None:
    from hpctrain.run.reporters.picture import write_picture

    content: dict[str, object] = {**evaluation.content, "samples": evaluation.samples, "step": run.checkpoint.step}
    content["origin"] = {
        "format": 1,
        "run": str(run.run_dir.path),
        "data": without_credentials(given.data),
        "content": data_digest,
        "checkpoint": given.checkpoint,
        "digest": run.checkpoint.digest,
        "ema": given.ema,
        "settings": [without_credentials(setting) for setting in given.settings if not setting.startswith(_OF_RANKS)],
    }
    pictures = {_picture_beside(given.out, ending): draw for ending, draw in evaluation.pictures.items()}
    with run.access.umask(given.out.parent):
        write_json(given.out, content)
        for path, draw in pictures.items():
            write_picture(path, draw, run.note)
    written = [path for path in (given.out, *pictures) if path.exists()]
    for path in written:
        run.access.restrict(path)
    run.say("")
    run.say(f"written: {', '.join(map(str, written))}")


if __name__ == "__main__":
    restart_with_hash_seed()
    fast_exit(main())
