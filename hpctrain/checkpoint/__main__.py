"""`python -m hpctrain.checkpoint list|verify|show|prune|restore|export`: the commands for checkpoints."""

from __future__ import annotations

import re
import sys
from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import encodable, one_line, say
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.folder import Folder
from hpctrain.errors import AuthenticationError, CheckpointError, HpctrainError, InputError
from hpctrain.launch.hash_seed import restart_with_hash_seed

if TYPE_CHECKING:  # --help loads no NumPy
    from hpctrain.checkpoint.frozen_base import FrozenBase
    from hpctrain.checkpoint.reader import Checkpoint

_EXPORT_SETTINGS = (
    "task.options.NAME=..., task.factory=..., model.pretrained=..., data.changed=... and checkpoint.canary=..."
)
_EPILOG = """\
PATH is a run directory, its checkpoints, or one checkpoint; `show` and `export` take the newest that is complete.
A PATH without a command is verified.

Exit codes: 0 done; 1 a checkpoint is damaged, there is none, or the file cannot be written; 2 bad input,
a wrong key, an encrypted checkpoint that was changed, or a frozen base that is gone or was changed.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; returns the exit code."""
    parser = ArgumentParser(
        "python -m hpctrain.checkpoint",
        description="List, verify, show, prune and restore the checkpoints of a run, and export the weights of one.",
        epilog=_EPILOG,
        formatter_class=RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    for command, words in (
        (_list, "list the checkpoints, and whether they are complete"),
        (_verify, "read every byte, and compare it with the checksums"),
        (_show, "show the step, the settings and each array of a checkpoint"),
        (_prune, "remove old checkpoints of a run, also while it trains"),
        (_restore, "bring a run directory back from the place of checkpoint.backup"),
        (_export, "write the weights to one safetensors file for plain torch, or to a folder for transformers"),
    ):
        its = commands.add_parser(command.__name__.removeprefix("_"), help=words, description=f"{words}.".capitalize())
        if command is _restore:
            its.add_argument("backup", metavar="BACKUP", help="the folder or URL of checkpoint.backup")
        else:
            its.add_argument("--key-file", default="", help="of an encrypted run; default: by environment or job.json")
        its.add_argument("path", metavar="PATH", type=Path)
        its.set_defaults(command=command)
    its.add_argument("file", metavar="FILE", type=Path, help="output file, e.g. model.safetensors, or folder")
    its.add_argument(
        "--format",
        choices=("safetensors", "pretrained"),
        default="safetensors",
        help="pretrained: for a task with a model of transformers or peft, a folder for from_pretrained()",
    )
    its.add_argument("--adapter", action="store_true", help="pretrained: only the adapter of LoRA, not merged")
    its.add_argument(
        "--dtype",
        choices=("float32", "bfloat16", "float16", "stored"),
        default="",
        help="pretrained: of the weights; stored: that of model.pretrained; default: as trained, usually float32",
    )
    its.add_argument("--max-shard-size", default="", metavar="SIZE", help="pretrained: of each file, such as 5GB")
    its.add_argument("settings", nargs="*", default=[], metavar="SETTING", help=f"pretrained: {_EXPORT_SETTINGS}")
    its.add_argument("--sign", type=Path, metavar="KEY", help="with this private key: see hpctrain signature --help")
    its.add_argument("--best", action="store_true", help="the checkpoint that checkpoint.keep_best has kept")
    its.add_argument("--no-ema", dest="ema", action="store_false", help="the weights, not their moving average")
    its.add_argument("--name", default="", help="of the model in run.track(), if a script has several")
    prune, restore = commands.choices["prune"], commands.choices["restore"]
    prune.add_argument("--keep", type=int, required=True, metavar="N", help="the newest N whole ones, and the best")
    prune.add_argument("--dry-run", action="store_true", help="only say what would be removed")
    restore.add_argument("--run", default="", metavar="FOLDER", help="in BACKUP; default: that of the last run in PATH")
    restore.add_argument("--step", type=int, help="go back to it, and set later ones aside; default: the newest")
    arguments = sys.argv[1:] if arguments is None else arguments
    if len(arguments) == 1 and arguments[0][:1] != "-" and arguments[0] not in commands.choices:
        arguments = ["verify", *arguments]
    given, unknown = parser.parse_known_args(arguments)
    if given.command is _export:  # argparse takes no further positional arguments after an option
        given.settings += [word for word in unknown if not word.startswith("-")]
        unknown = [word for word in unknown if word.startswith("-")]
    if unknown:  # argparse would print them as they are
        parser.error(one_line(f"unrecognized arguments: {' '.join(unknown)}"))
    try:
        return int(given.command(given))
    except HpctrainError as error:
        say(f"hpctrain.checkpoint: {error}", file=sys.stderr)
        return error.exit_code


def _list(given: Namespace) -> int:
    from hpctrain.run_dir.run_dir import RunDir

    try:
        return _print_each(given, lambda checkpoint: checkpoint.check_folders(only_sizes=True), "complete")
    finally:
        for aside in RunDir(given.path).set_aside_runs():
            if steps := [manifest.step_of(name) for name in sorted(aside.storage.names())]:
                say(f"set aside in {aside.path}: step{'s' * (len(steps) > 1)} {', '.join(steps)}")


def _verify(given: Namespace) -> int:
    bases = []
    exit_code = _print_each(given, lambda checkpoint: bases.append(checkpoint.verify().check_folders().base), "whole")
    for base in {str(base): base for base in bases if base}.values():
        _show_base(base)
    return exit_code


def _show_base(base: FrozenBase) -> None:
    say(f"the frozen base {base} has {len(base.arrays)} of the arrays, and is in {base.find(may_download=False)}")


def _print_each(given: Namespace, check: Callable[[Checkpoint], object], good: str) -> int:
    """Print a line for each checkpoint; returns the exit code of the gravest error of `check`."""
    from hpctrain.checkpoint.reader import Checkpoint

    rows, problems = [], []
    for storage, name in reversed(_unlocked(given.path, given.key_file)):
        try:
            checkpoint = Checkpoint(storage, name)
            check(checkpoint)
            ranks = f"{checkpoint.state.get('world_size', '?')} ranks"
            by = ", ".join(filter(None, [f"{checkpoint.state.get('strategy', '')}", ranks]))
            rows.append((f"{checkpoint.step}", checkpoint.written, f"{checkpoint.num_bytes:,}", by, good))
        except (CheckpointError, AuthenticationError) as error:
            rows.append((manifest.step_of(name), "", "", "", "DAMAGED"))
            problems.append(error)
    _print_table(("step", "written (UTC)", "bytes", "written by", "state"), rows, numbers=(0, 2))
    for problem in problems:
        say(f"{problem}")
    return max((problem.exit_code for problem in problems), default=0)


def _show(given: Namespace) -> int:
    checkpoint = _newest(given.path, given.key_file)
    say(f"{checkpoint.path}: step {checkpoint.step}, written {checkpoint.written} UTC, {checkpoint.num_bytes:,} bytes")
    for name, value in checkpoint.state.items():
        too_long = "run", "preparation", "canary", manifest.FROZEN_BASE, manifest.LIBRARY_CHECKSUMS
        if name in too_long:
            continue
        if name == manifest.LIBRARY_FOLDERS:
            value = ", ".join(checkpoint.state[manifest.LIBRARY_FOLDERS])
        if name == "pretrained" and isinstance(value, dict):
            value = {key: entry for key, entry in value.items() if key != "files"}
        if name == "tracked" and isinstance(value, dict):  # whole states, with those of random generators
            value = ", ".join(value.get("objects", ()))
        say(f"  {name:<13}  {value}")
    rows = [
        (name, its.dtype, " x ".join(map(str, its.shape)) or "a number", f"{its.num_bytes:,}", f"{len(its.parts)}")
        for name, its in checkpoint.arrays.items()
    ]
    _print_table(("array", "dtype", "shape", "bytes", "parts"), rows, numbers=(3, 4))
    if checkpoint.base:
        _show_base(checkpoint.base)
    return 0


def _prune(given: Namespace) -> int:
    from hpctrain.services.backup.commands import prune_run

    prune_run(given.path, given.keep, is_dry_run=given.dry_run, key_file=given.key_file)
    return 0


def _restore(given: Namespace) -> int:
    from hpctrain.services.backup.restore_command import restore_run

    restore_run(given.backup, given.path, given.run, given.step)
    return 0


def _export(given: Namespace) -> int:
    from hpctrain.checkpoint.export import complex128_arrays, export
    from hpctrain.checkpoint.weights import EMA, describe_choice
    from hpctrain.run_dir.exported import exporting

    if given.file.exists():
        raise InputError(f"{given.file} already exists: use another name, or remove it")
    _check_export_options(given)
    checkpoint = _newest(_best(given.path) if given.best else given.path, given.key_file).verify()
    if folders := checkpoint.state.get(manifest.LIBRARY_FOLDERS):
        folder = Path(checkpoint.path, [*folders][-1])
        raise InputError(f"the script's library has saved the weights in its own format: take them from {folder}")
    with exporting(Path(str(checkpoint.path)), given.file, given.sign) as draft:
        if given.format == "pretrained":
            what = _export_pretrained(checkpoint, draft, given)
        else:
            from hpctrain.inference.target_scale import has_standard_targets

            is_standard = has_standard_targets(checkpoint)
            num_arrays = export(checkpoint, draft, ema=given.ema, tracked=given.name, has_standard_targets=is_standard)
            which = ", the moving average (EMA) of its weights" * bool(given.ema and checkpoint.names(EMA))
            what = f"{num_arrays} arrays of the model after step {checkpoint.step}{which}"
            if complex128_arrays(checkpoint, given.name):
                what += "; complex128 is rounded to complex64, because safetensors lacks it"
            if is_standard:
                what += "; its outputs are standardised, and load_model gives them the units of the targets"
    say(f"{given.file}: {what}{'; signed' * bool(given.sign)}")
    if choice := describe_choice(checkpoint, given.name):
        say(f"note: {choice}")
    return 0


def _check_export_options(given: Namespace) -> None:
    of_weights = given.dtype or given.max_shard_size
    for setting in given.settings:
        if not re.match(
            r"(task\.options[^=]*|task\.factory|model\.pretrained|data\.changed|checkpoint\.canary)=", setting
        ):
            raise InputError(f'"{setting}" is none of {_EXPORT_SETTINGS}')
    if given.adapter and given.format != "pretrained":
        raise InputError("--adapter needs --format pretrained")
    if (of_weights or given.settings) and given.format != "pretrained":
        raise InputError("--dtype, --max-shard-size and settings need --format pretrained")
    if given.name not in ("", "model") and given.format == "pretrained":
        raise InputError("--format pretrained writes the model of a task: omit it, or --name")
    if of_weights and given.adapter:
        raise InputError("an adapter is written to one file, as it was trained: omit --dtype and --max-shard-size")
    if not re.fullmatch(r"([1-9]\d{0,8}(\.\d+)?[KMGT]B)?", given.max_shard_size.upper()):
        raise InputError(f'--max-shard-size is "{given.max_shard_size}", but must be a size such as 500MB or 5GB')


def _export_pretrained(checkpoint: Checkpoint, folder: Path, given: Namespace) -> str:
    from hpctrain.checkpoint.weights import describe_weights
    from hpctrain.inference.settings import restored_job
    from hpctrain.launch.user_key import checkpoint_key
    from hpctrain.run_dir.moved_paths import with_present_paths
    from hpctrain.run_dir.run_dir import RunDir

    run_dir = RunDir(Path(str(checkpoint.path)).resolve().parents[1])
    if not run_dir.job.exists():
        raise InputError(f"{checkpoint.path} is not in its run directory, whose {run_dir.job.name} names the model")
    unlocked = RunDir(run_dir.path, checkpoint_key(Path(str(checkpoint.path)).parent, given.key_file))
    record = with_present_paths(unlocked.authentic_record())
    if not record.job().has_task:
        raise InputError(f"--format pretrained needs a run with task.kind or a Task, unlike {run_dir.path}: omit it")
    if find_spec("torch") is None or find_spec("transformers") is None:
        raise InputError('--format pretrained needs torch and transformers: pip install "hpctrain[pretrained]"')
    from hpctrain.pretrained.torch_export import export_pretrained

    job = restored_job(record, given.settings, "") if given.settings else record.job()
    options = {name: getattr(given, name) for name in ("settings", "adapter", "ema", "dtype", "max_shard_size")}
    what = export_pretrained(job, checkpoint, folder, **options)
    return f"{what}, with {describe_weights(checkpoint, ema=given.ema)}"


def _best(path: Path) -> Path:
    """The best checkpoint of the run at `path`. Raises InputError if none is marked."""
    from hpctrain.checkpoint.best import best_name

    folder = Path(str(_found(path)[0][0].location()))
    return folder / best_name(folder)


def _newest(path: Path, key_file: str) -> Checkpoint:
    """The newest complete checkpoint. Raises CheckpointError if there is none."""
    from hpctrain.checkpoint.reader import Checkpoint, authenticate_all

    problems = []
    for storage, name in _unlocked(path, key_file):
        try:
            if storage.key and storage.location(name) != path:
                authenticate_all(storage)
            return Checkpoint(storage, name)
        except CheckpointError as error:
            problems.append(f"{error}")
    raise CheckpointError("; ".join(problems))


def _unlocked(path: Path, key_file: str) -> list[tuple[Folder, str]]:
    """Those of `_found`, with their key if they are encrypted."""
    from hpctrain.launch.user_key import checkpoint_key

    key_of = cache(checkpoint_key)
    return [(Folder(folder.path, key_of(folder.path, key_file)), name) for folder, name in _found(path)]


def _found(path: Path) -> list[tuple[Folder, str]]:
    """All checkpoints, newest first. Raises InputError if `path` does not exist, CheckpointError if there is none."""
    if not afresh(path).exists():
        raise InputError(f"{path} does not exist")
    if path.name.startswith("step-") or (path / manifest.NAME).exists():
        return [(Folder(path.parent), path.name)]
    folders = [Folder(path)] if Folder(path).names() else [Folder(inner) for inner in sorted(path.glob("*/"))]
    found = [(folder, name) for folder in folders for name in manifest.newest_first(folder)]
    if not found:
        raise CheckpointError(f"there is no checkpoint in {path}")
    return found


def _print_table(columns: Sequence[str], rows: Iterable[Sequence[str]], numbers: Sequence[int]) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False)
    for position, column in enumerate(columns):
        table.add_column(column, justify="right" if position in numbers else "left", no_wrap=True)
    for row in rows:
        table.add_row(*(Text(encodable(one_line(cell), sys.stdout)) for cell in row))
    console = Console()
    if not console.is_terminal:
        console.width = 10_000  # what reads a pipe wraps no lines
    console.print(table)


if __name__ == "__main__":
    restart_with_hash_seed()
    sys.exit(main())
