"""The command lines of `python -m hpctrain.study`."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from hpctrain.base.printable import shell_line
from hpctrain.costs.links import link_of
from hpctrain.costs.strategy import AVERAGE_NOW_AND_THEN
from hpctrain.errors import InputError
from hpctrain.job.arguments import Parser, count, positive
from hpctrain.job.command_line import parse as parse_job
from hpctrain.job.command_line import refuse_credentials
from hpctrain.job.limits import RANKS, RANKS_OF_A_NODE, RUNS, check_count
from hpctrain.job.load import load_job, name_from
from hpctrain.job.source import JobSource
from hpctrain.launch.user_script import UserScript, split_script
from hpctrain.slurm.sbatch_flags import check_total_gpus
from hpctrain.slurm.site import add_site_flags, site_of
from hpctrain.study.forecast import LARGEST_WORLD, Scaling
from hpctrain.study.runs.options import ForecastOptions, RequestOptions, StudyOptions
from hpctrain.study.runs.slurm_jobs import SlurmOptions
from hpctrain.study.runs.study_plan import STUDY, read_plan
from hpctrain.study.runs.table_columns import TableOptions
from hpctrain.study.runs.target import Target
from hpctrain.study.runs.variants import variants_of

_PROGRAM = "python -m hpctrain.study"
_STEPS = 200
_DESCRIPTION = """\
Run a job on several numbers of ranks, and write a report of how it scales:

  python -m hpctrain.study jobs/digits_cnn.toml --ranks 1,2,4 --steps 200 --out studies/digits

A script, also an unchanged one for torchrun, comes last, after --, with its own arguments:

  python -m hpctrain.study --ranks 1,2,4 --steps 50 -- rain.py --lr 3e-4

Afterwards, with the directory DIR of a study:

  python -m hpctrain.study continue DIR   run missing and failed runs
  python -m hpctrain.study report DIR     write the report again
  python -m hpctrain.study grade DIR      fit the small runs, predict the large ones, and compare
  python -m hpctrain.study forecast DIR   forecast larger worlds
  python -m hpctrain.study request DIR    compute the hours to apply for

Timings of any other program become a study with:

  python -m hpctrain.study import timings.csv --out DIR
"""
_EPILOG = """\
Exit codes: 0 all runs completed; 1 some did not; 2 bad input; 75 stopped on request, and can be continued.
See docs/studies.md."""
_MIX_CODE = "add runs although the code was edited"
_OF_SITE = ("site", "partition", "account", "enter", "python", "option")
_LACKING_IN_TABLES = ("ranks_per_node", "global_batch", "batch_per_rank", "tokens_per_sample", "samples_per_epoch")
_FOR_SUBMIT = ("time", "nodes", *_OF_SITE, "cores_per_rank", "gpus_per_node", "mail")


@dataclass(frozen=True)
class NewStudy:
    """Arguments of a new study; with `slurm` it runs as Slurm jobs."""

    asked: StudyOptions
    slurm: SlurmOptions | None
    dry_run: bool
    mixes_code: bool = False


@dataclass(frozen=True)
class ExistingStudy:
    """Arguments of a command on the existing study in `out`.

    Attributes:
        what: "continue", "report", "grade", "forecast" or "request".
        ranks: continue: run only these world sizes (default: all); grade: fit these (default: all but the largest);
            forecast: only these.
        forecast: fields of `ForecastOptions` that replace those of the study.
    """

    what: str
    out: Path
    ranks: tuple[int, ...] = ()
    forecast: Mapping[str, Any] = field(default_factory=dict)
    request: RequestOptions | None = None
    data: tuple[Path, ...] = ()
    trust_dir: bool = False
    as_json: bool = False
    mixes_code: bool = False
    arguments: Sequence[str] = field(default=(), compare=False)


@dataclass(frozen=True)
class ImportedStudy:
    """Arguments of `study import`."""

    table: Path
    out: Path
    name: str
    device: str
    command: str
    options: TableOptions


def parse(arguments: Sequence[str]) -> NewStudy | ExistingStudy | ImportedStudy:
    """Parse a command line. Raises InputError."""
    if arguments and arguments[0] == "import":
        return _imported(arguments)
    if arguments and arguments[0] in _OLD:
        return replace(parse_existing(arguments[0], arguments[1:]), arguments=arguments[1:])
    own, script = split_script(arguments, fills_others=True)
    script = replace(script, needs_steps=True) if script else None
    given = _new_parser().parse_intermixed_args(own)
    for name in _FOR_SUBMIT:
        if getattr(given, name) and not given.submit:
            raise InputError(f"--{name.replace('_', '-')} is for --submit: omit it, or add --submit")
    check_total_gpus(own, given.gpus_per_node, given.nodes or 1)
    if given.ranks_per_node and not (given.submit or given.launcher):
        raise InputError(
            "--ranks-per-node is for --submit or --launcher: on a single machine all ranks are on one node"
        )
    if given.launcher and given.submit:
        raise InputError("--launcher is for runs started here: with --submit the site profile (--site) sets it")
    if given.launcher and "{ranks}" not in given.launcher:
        raise InputError(f'--launcher "{given.launcher}": write {{ranks}} where the number of ranks goes')
    if (given.samples_per_rank or given.samples_per_step) and not (script and script.is_adopted):
        raise InputError(
            "--samples-per-rank and --samples-per-step are for a script without hpctrain.Run or hpctrain.fit"
        )
    asked = _asked(given, arguments, script)
    if not (given.launcher or given.submit):
        check_count(max(asked.ranks), RANKS_OF_A_NODE, "ranks on this machine (--ranks without --launcher or --submit)")
    num_runs = len(asked.ranks) * len(asked.modes) * len(asked.variants) * asked.repeats
    check_count(num_runs, RUNS, "runs (--ranks x --mode x --compare x --repeats)")
    return NewStudy(asked, _slurm(given) if given.submit else None, given.dry_run, given.mix_code)


def _asked(given: argparse.Namespace, arguments: Sequence[str], script: UserScript | None) -> StudyOptions:
    request = parse_job(script.settings(given.job) if script else given.job)
    refuse_credentials([*request.overrides, *given.compare], "the plan of the study")
    if given.target:
        Target.of(given.target)
    name = (script.partial_job(request.overrides) if script else load_job(request.job, request.overrides)).run.name
    asked = StudyOptions(
        job=request.job or "",
        overrides=request.overrides,
        ranks=given.ranks,
        modes=tuple(dict.fromkeys(map(Scaling, given.mode or (["strong"] if script else ["strong", "weak"])))),
        repeats=given.repeats,
        variants=variants_of(given.compare),
        out=given.out or Path("runs") / name / "study",
        target=given.target,
        ranks_per_node=given.ranks_per_node or 0,
        launcher=given.launcher,
        forecast=ForecastOptions(tuple(dict.fromkeys(map(Scaling, given.forecast))), _link(given.link)),
        command=f"{_PROGRAM} {shell_line(arguments)}",
        script=script,
        samples_per_rank=given.samples_per_rank or 0,
        samples_per_step=given.samples_per_step or 0,
    )
    return replace(asked, steps=_default_steps(asked) if given.steps is None else given.steps)


def _default_steps(asked: StudyOptions) -> int:
    """A study has dozens of runs, so each is short, unless it needs its whole training or has a limit already."""
    if (asked.out / STUDY).exists():  # further runs must be as long as the earlier ones
        limits = {_step_limit(planned.settings) for planned in read_plan(asked.out).runs}
        return limits.pop() if len(limits) == 1 and not _step_limit(asked.overrides) else 0
    if asked.target or any(_step_limit([*asked.overrides, *variant]) for variant in asked.variants):
        return 0
    jobs = [*map(asked.load_job, asked.variants)]
    rounds = [2 * job.parallel.sync_every for job in jobs if job.parallel.strategy in AVERAGE_NOW_AND_THEN]
    steps = max([_STEPS, *rounds])
    return 0 if all(0 < job.training.max_steps <= steps for job in jobs) else steps


def _step_limit(settings: Sequence[str]) -> int:
    """The last value of training.max_steps among them; 0 if there is none."""
    return int(JobSource(None, settings, is_empty=True).value("training.max_steps") or 0)


def _slurm(given: argparse.Namespace) -> SlurmOptions:
    site = site_of(given)
    return SlurmOptions(site, given.nodes or 0, given.time, given.cores_per_rank or 0, given.gpus_per_node, given.mail)


def _new_parser() -> Parser:
    parser = Parser(_PROGRAM, description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("job", nargs="*", metavar="JOB.toml section.key=value", help="as for python -m hpctrain.train")
    what = parser.add_argument_group("runs")
    what.add_argument("--ranks", type=_sizes, required=True, metavar="1,2,4", help="world sizes")
    what.add_argument(
        "--mode",
        action="append",
        choices=[mode.value for mode in Scaling],
        help="the same global batch (strong) or batch per rank (weak); default: both, for a script strong",
    )
    what.add_argument("--repeats", type=positive, default=5, metavar="N", help="repeats of each run (default: 5)")
    what.add_argument(
        "--compare",
        action="append",
        default=[],
        metavar="KEY=A,B",
        help="a variant for each value; section.key=a,b+section.other=c adds a setting to b; several options combine",
    )
    what.add_argument(
        "--steps",
        type=count,
        metavar="N",
        help=f"steps of each run; 0: the whole training (default: {_STEPS}; with --target, 0)",
    )
    what.add_argument(
        "--target", default="", metavar="accuracy=0.95", help="report the cost of reaching this metric on test data"
    )
    what.add_argument("--out", type=Path, metavar="DIR", help="default: runs/<job>/study")
    what.add_argument("--forecast", action="append", default=[], choices=[mode.value for mode in Scaling])
    what.add_argument("--link", default="", help="link between nodes for --forecast: hdr200, 4xhdr200 or 2us,24GB/s")
    what.add_argument("--mix-code", action="store_true", help=_MIX_CODE)
    what.add_argument("--dry-run", action="store_true", help="print the planned runs, and exit")
    samples = parser.add_argument_group("samples in a step of an unchanged script").add_mutually_exclusive_group()
    samples.add_argument("--samples-per-rank", type=positive, metavar="N", help="on each rank (default: counted)")
    samples.add_argument("--samples-per-step", type=positive, metavar="N", help="on all ranks together")
    where = parser.add_argument_group("launcher")
    where.add_argument("--launcher", default="", metavar="LINE", help='e.g. "srun --mpi=pmix -N {nodes} -n {ranks}"')
    where.add_argument("--ranks-per-node", type=positive, metavar="N", help="for runs on more than one node")
    slurm = parser.add_argument_group("as Slurm jobs")
    slurm.add_argument("--submit", action="store_true", help="a job for each number of ranks, one after the other")
    slurm.add_argument("--nodes", type=positive, metavar="N", help="nodes of the largest job")
    slurm.add_argument("--time", default="", help="time limit of each job in Slurm's notation: 2:00:00")
    add_site_flags(slurm)
    slurm.add_argument(
        "--cores-per-rank", type=positive, metavar="N", help="default: 4 for a GPU, else a share of a node"
    )
    slurm.add_argument("--gpus-per-node", type=count, metavar="N", help="default: the site's, for a job on GPUs")
    slurm.add_argument("--mail", default="", metavar="ADDRESS", help="notify when a job ends or fails")
    return parser


def _imported(arguments: Sequence[str]) -> ImportedStudy:
    parser = Parser(f"{_PROGRAM} import", description="Make a study of the step times of any program.")
    parser.add_argument("table", type=Path, metavar="TABLE", help="a CSV file in UTF-8")
    parser.add_argument("--out", type=Path, metavar="DIR", help="default: runs/<name>/study")
    parser.add_argument("--name", default="", help="of the program, for the report (default: that of the file)")
    parser.add_argument("--device", default="", help='on which it ran, e.g. "A100" (default: the column device)')
    parser.add_argument("--ranks-per-node", type=positive, metavar="N", help="GPUs or processes of a full node")
    parser.add_argument("--global-batch", type=positive, metavar="N", help="samples of a step, on all ranks together")
    parser.add_argument("--batch-per-rank", type=positive, metavar="N", help="those of one rank, with accumulation")
    parser.add_argument("--tokens-per-sample", type=positive, metavar="N", help="for rates of tokens")
    parser.add_argument("--samples-per-epoch", type=positive, metavar="N", help="for times of epochs")
    parser.add_argument("--column", action="append", default=[], metavar="OURS=THEIRS", help="what a header means")
    parser.add_argument("--decimal", choices=("point", "comma"), help="the decimal mark, if 1,234 is ambiguous")
    parser.add_argument("--mode", choices=("strong", "weak"), help="a series for each global batch, or batch per rank")
    given = parser.parse_args(arguments[1:])
    if not all("=" in pair for pair in given.column):
        parser.error("--column takes OURS=THEIRS, such as global_batch=batch_size")
    options = TableOptions(
        counts={name: getattr(given, name) for name in _LACKING_IN_TABLES if getattr(given, name)},
        columns=tuple(tuple(pair.split("=", 1)) for pair in given.column),
        decimal={"point": ".", "comma": ","}.get(given.decimal, ""),
        mode=Scaling(given.mode) if given.mode else None,
    )
    name = given.name or given.table.stem
    out = given.out or Path("runs") / name_from(name) / "study"
    return ImportedStudy(given.table, out, name, given.device, f"{_PROGRAM} {shell_line(arguments)}", options)


def parse_existing(what: str, arguments: Sequence[str]) -> ExistingStudy:
    """Parse the arguments of the command `what`. Raises InputError."""
    parser = Parser(f"{_PROGRAM} {what}", description=_OLD[what])
    parser.add_argument("out", type=Path, metavar="DIR", help="directory of a study")
    parser.set_defaults(ranks=(), data=(), trust_dir=False, json=False, mix_code=False)
    if what == "request":
        return _request(parser, arguments)
    if what == "report":
        parser.add_argument("--data", type=Path, nargs="+", metavar="PATH", help="the data set (default: data.path)")
    if what == "forecast":
        parser.add_argument("--ranks", type=_sizes, default=(), metavar="64,128", help="only these world sizes")
        parser.add_argument("--json", action="store_true", help="print a list with an object for each size")
    if what == "continue":
        parser.add_argument("--mix-code", action="store_true", help=_MIX_CODE)
        parser.add_argument("--trust-dir", action="store_true", help="continue although strangers can write DIR")
        parser.add_argument("--ranks", type=_sizes, default=(), metavar="1,2,4", help="run only these world sizes")
    elif what == "grade":
        parser.add_argument(
            "--fit",
            dest="ranks",
            type=_sizes,
            default=(),
            metavar="1,2,4",
            help="world sizes to fit (default: all but the largest)",
        )
    else:
        _add_forecast(parser)
    given = parser.parse_args(arguments)
    forecast = _forecast(given) if "link" in given else {}
    check_count(max(given.ranks, default=0), RANKS, "ranks (--ranks)")
    return ExistingStudy(
        what, given.out, given.ranks, forecast, None, tuple(given.data), given.trust_dir, given.json, given.mix_code
    )


def _request(parser: Parser, arguments: Sequence[str]) -> ExistingStudy:
    parser.add_argument(
        "--largest", type=positive, metavar="NODES", help="nodes of the largest job (default: as in the report)"
    )
    parser.add_argument("--typical", type=positive, metavar="NODES", help="add jobs of this size")
    parser.add_argument("--smallest", type=positive, metavar="NODES", help="add jobs of this size")
    parser.add_argument(
        "--runs", type=_counts, default=(1,), metavar="N", help="runs of each size; or 50,20,2, the smallest first"
    )
    length = parser.add_mutually_exclusive_group()
    length.add_argument(
        "--steps", type=_whole, default=0, metavar="N", help="steps of a run, e.g. 1e6 (default: as in the job)"
    )
    length.add_argument("--samples", type=_whole, default=0, metavar="N", help="or its samples, in all epochs together")
    length.add_argument("--epochs", type=_whole, default=0, metavar="N", help="or its epochs")
    parser.add_argument("--samples-per-epoch", type=_whole, default=0, metavar="N", help="default: as measured")
    parser.add_argument("--margin", type=count, default=10, metavar="PERCENT", help="added to the hours (default: 10)")
    parser.add_argument(
        "--hours-per-job", type=positive, default=24, metavar="N", help="the centre's time limit (default: 24)"
    )
    parser.add_argument(
        "--mode", choices=[mode.value for mode in Scaling], help="default: that of the jobs in the report"
    )
    parser.add_argument("--variant", default="", metavar="NAME", help="default: the one that the report describes")
    parser.add_argument("--link", default="", help="link between nodes (default: as in the study, or else hdr200)")
    parser.add_argument("--ranks-per-node", type=positive, default=0, metavar="N", help="default: as measured")
    parser.add_argument("--cores-per-node", type=positive, default=0, metavar="N", help="that the centre charges for")
    parser.add_argument("--gpus-per-node", type=positive, default=0, metavar="N", help="that the centre charges for")
    given = vars(parser.parse_args(arguments))
    nodes = {name: given[name] for name in ("smallest", "typical", "largest") if given[name]}
    if [*nodes.values()] != sorted(nodes.values()):
        raise InputError(f"{' '.join(f'--{name} {size}' for name, size in nodes.items())}: these are not in order")
    if len(given["runs"]) not in (1, len(nodes)):
        raise InputError(
            "--runs takes one number, or one for each of --smallest, --typical and --largest that is given"
        )
    given |= {"nodes": nodes, "mode": given["mode"] and Scaling(given["mode"]), "link": _link(given["link"])}
    options = RequestOptions(**{each.name: given[each.name] for each in fields(RequestOptions)})
    return ExistingStudy("request", given["out"], request=options)


def _whole(text: str) -> int:
    with suppress(ValueError):
        if (number := float(text)) >= 1 and number.is_integer():
            return int(number)
    raise argparse.ArgumentTypeError(f"{text} is not a whole number of at least 1, such as 20 or 1e6")


def _counts(text: str) -> tuple[int, ...]:
    return tuple(map(_whole, text.split(",")))


def _add_forecast(parser: Parser) -> None:
    parser.add_argument(
        "--mode", action="append", choices=[mode.value for mode in Scaling], help="default: as in the study"
    )
    parser.add_argument(
        "--link", default="", help="link between nodes: hdr200, 4xhdr200 or 2us,24GB/s (default: as measured)"
    )
    parser.add_argument("--ranks-per-node", type=positive, metavar="N", help="default: as measured")
    parser.add_argument("--largest", type=positive, metavar="N", help=f"largest world size (default: {LARGEST_WORLD})")


def _forecast(given: argparse.Namespace) -> dict[str, Any]:
    """The given options of a forecast."""
    given_options = {
        "modes": tuple(dict.fromkeys(map(Scaling, given.mode or []))),
        "link": _link(given.link),
        "ranks_per_node": given.ranks_per_node,
        "largest": given.largest,
    }
    return {name: value for name, value in given_options.items() if value}


_OLD = {
    "request": "Compute the node-, core- and GPU-hours of planned runs, and show the arithmetic.",
    "continue": "Run the missing and failed runs of a study, and write its report.",
    "report": "Write the report of a study again, from its existing runs.",
    "grade": "Fit the small runs of a study, predict the larger ones, and compare with the measured times.",
    "forecast": "Forecast larger worlds from the runs of a study.",
}


def _link(text: str) -> str:
    """Check the name or figures of a link. Raises SettingsError."""
    if text:
        link_of(text)
    return text


def _sizes(text: str) -> tuple[int, ...]:
    try:
        sizes = sorted({int(part) for part in text.split(",")})
    except ValueError:
        sizes = [0]
    if sizes[0] < 1:
        raise argparse.ArgumentTypeError(f"{text}: write whole numbers of ranks with commas, e.g. 1,2,4,8")
    return tuple(sizes)
