"""`python -m hpctrain predict RUN [--data PATH] --out FOLDER`: write the predictions of a trained run as Parquet."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.base.importing import importing
from hpctrain.inference.command import common_parser, run_on_ranks
from hpctrain.job.arguments import positive
from hpctrain.launch.fast_exit import fast_exit
from hpctrain.launch.hash_seed import restart_with_hash_seed

if TYPE_CHECKING:
    from hpctrain.launch.world import World

_DESCRIPTION = """\
Write the predictions of a run for unlabelled data, with all ranks:

  mpirun -n 8 python -m hpctrain predict runs/rain --data new.csv --out predictions --keep id

pandas.read_parquet("predictions") has them in the order of the input. After a stop (exit code 75) or a kill, the same
command computes the rest, on any number of ranks. Forecasts of fields are written as Zarr or netCDF (docs/fields.md).
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Predict; return the exit code."""
    parser = common_parser("predict", _DESCRIPTION)
    parser.add_argument(
        "--data", default="", metavar="PATH", help="labels are not needed; default: the validation data"
    )
    parser.add_argument(
        "--out",
        required=True,
        type=Path,
        metavar="FOLDER",
        help="a new one, or that of this command; fields: NAME.zarr or NAME.nc",
    )
    parser.add_argument("--keep", action="append", default=[], metavar="COLUMN,...", help="copy these from the data")
    parser.add_argument("--embeddings", nargs="?", const="auto", metavar="LAYER", help='add the column "embedding"')
    parser.add_argument("--max-new-tokens", type=positive, metavar="N", help="of a generated text (default: 128)")
    return run_on_ranks(parser, arguments, _predict)


def _predict(given: argparse.Namespace, world: World) -> int:
    with importing():  # NumPy must wait until the ranks have chosen their threads
        from hpctrain.arrays.freed_memory import keep_freed_memory
        from hpctrain.inference.kind_commands import commands_for
        from hpctrain.inference.restored_run import RestoredRun

    if given.embeddings:
        given.settings.append("model.engine=torch")  # only its layers have hooks, and it reads any checkpoint
    keep_freed_memory()
    with closing(RestoredRun(given, world)) as run:
        commands = commands_for(run, given)
        begun_step = commands.begun_step()  # only the run tells in which form its predictions are written
        if begun_step in (None, run.checkpoint.step):
            return commands.predict()
        run.checkpoint.release()
    with closing(RestoredRun(given, world, begun_step)) as run:
        return commands_for(run, given).predict()


if __name__ == "__main__":
    restart_with_hash_seed()
    fast_exit(main())
