"""What `evaluate` and `predict` share: their options, joining the ranks, and ending all of them after an error."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from contextlib import nullcontext, redirect_stdout
from io import StringIO
from typing import TYPE_CHECKING

from hpctrain.base.importing import importing
from hpctrain.errors import HpctrainError
from hpctrain.job.arguments import Parser, positive
from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.supervision import tell_failure
from hpctrain.resilience.fatal import end_world, exit_code, refuse

if TYPE_CHECKING:
    from hpctrain.launch.world import World


def common_parser(command: str, description: str) -> Parser:
    """Return a parser with the arguments that choose the run, its weights and the mesh."""
    parser = Parser(f"python -m hpctrain {command}", description=description, epilog="See docs/results.md.")
    parser.add_argument("run", metavar="RUN", help="a run directory, the name of a job, or one checkpoint")
    parser.add_argument(
        "settings", nargs="*", default=[], metavar="section.key=value", help="e.g. parallel.tensor=4, data.missing=drop"
    )
    parser.add_argument("--checkpoint", type=_checkpoint, metavar="best|last|STEP", help="default: last")
    parser.add_argument("--no-ema", dest="ema", action="store_false", help="the weights, not their moving average")
    parser.add_argument("--batch-size", type=positive, metavar="N", help="samples that a replica computes at once")
    parser.add_argument(
        "--lead-steps", type=positive, metavar="N", help="of each forecast of fields; default: training.rollout"
    )
    parser.add_argument(
        "--starts", metavar="TIMES", help="of forecasts of fields: latest, a time, or FIRST/LAST[/STRIDE]; default: all"
    )
    parser.add_argument("--key-file", default="", help="of an encrypted run; default: by environment or job.json")
    return parser


def _checkpoint(text: str) -> str:
    if text not in ("best", "last") and not (text.isascii() and text.isdecimal() and len(text) < 20):
        raise argparse.ArgumentTypeError(f"{text:.40} is not best, last or the number of a step")
    return text


def run_on_ranks(
    parser: Parser, arguments: Sequence[str] | None, work: Callable[[argparse.Namespace, World], int]
) -> int:
    """Call `work` on all ranks; return its exit code."""
    is_first = detect_launcher().rank == 0
    try:
        with nullcontext() if is_first else redirect_stdout(StringIO()):  # one rank shows the help
            given = parser.parse_intermixed_args(arguments)
        with importing():
            from hpctrain.inference.settings import all_settings, given_job
            from hpctrain.launch.world import join

        given.settings = all_settings(given.settings)
        job = given_job(given.settings)
        comm = job.comm
        stalls = comm.stall_seconds, comm.stall_action
        world = join(job.run.threads, comm.tuning_file, comm.device_path, *stalls, thread_level=comm.thread_level)
    except HpctrainError as error:
        return refuse(error, is_first)
    try:
        return work(given, world)
    except BaseException as failure:
        if isinstance(failure, KeyboardInterrupt):
            failure = HpctrainError("interrupted")
        tell_failure(f"{type(failure).__name__}: {failure}", exit_code(failure))
        end_world(failure, world.comm, None)
