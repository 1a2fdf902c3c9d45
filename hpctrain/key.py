"""`python -m hpctrain.key new|rotate`: creates a user's key, and changes that of runs and of encrypted data."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.errors import InputError
from hpctrain.job.arguments import Parser, reporting_errors
from hpctrain.launch.directory_lock import hold
from hpctrain.launch.user_key import source_for
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.cipher import SecretKey
from hpctrain.security.keys import WRAPPED_KEY, KeySource, read_wrapped, write_wrapped
from hpctrain.services.backup.commands import replace_wrapped_key


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; returns the exit code."""
    parser = Parser("python -m hpctrain.key", description="Create and rotate keys.", epilog="See docs/encryption.md.")
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", required=True)
    commands.add_parser("new", help="write a new key that only you can read").add_argument("file", metavar="FILE")
    rotate = commands.add_parser("rotate", help="give a run or encrypted data another key, without rewriting them")
    rotate.add_argument("path", metavar="PATH", type=Path, help="a run directory, or a folder of `hpctrain encrypt`")
    rotate.add_argument("--key-file", default="", metavar="OLD", help="default: by the environment, or job.json")
    rotate.add_argument("--backup", default="", metavar="PLACE", help="default: checkpoint.backup of job.json")
    new = rotate.add_mutually_exclusive_group(required=True)
    new.add_argument("--new-key-file", default="", metavar="NEW", help="from `hpctrain key new`")
    new.add_argument("--new-key-command", default="", metavar="COMMAND", help="that prints the new key")
    given = parser.parse_args(arguments)
    if given.command == "new":
        _new(Path(given.file))
    else:
        source = KeySource(given.new_key_file and os.path.abspath(given.new_key_file), given.new_key_command)
        _rotate(given.path.resolve(), given.key_file, source, given.backup)
    return 0


def _new(path: Path) -> None:
    try:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb", buffering=0) as file:
            file.write(f"{SecretKey.new().secret.hex()}\n".encode())
            os.fsync(file.fileno())
    except OSError as error:
        raise InputError(f"{path} cannot be created: {error.strerror}") from None
    say(f"{path}: a new key. Keep a copy elsewhere: without it, nothing that it encrypts can be recovered")


def _rotate(path: Path, old_file: str, new: KeySource, backup: str) -> None:
    run_dir = RunDir(path.parent if RunDir(path.parent).checkpoints == path else path)
    new.check_outside(run_dir.path)
    if not (run_dir.checkpoints / WRAPPED_KEY).exists():
        _wrap_again(path, old_file, new)
        return
    with hold(run_dir.path, "stop it before you rotate its key"):
        recorded_backup = _rotate_run(run_dir, old_file, new)
        if place := backup or recorded_backup:
            replace_wrapped_key(place, run_dir)
    for further in run_dir.further_runs():
        if (further.checkpoints / WRAPPED_KEY).exists():
            _rotate(further.path, old_file, new, backup)


def _rotate_run(run_dir: RunDir, old_file: str, new: KeySource) -> str:
    """With the runs that are set aside in it. Returns its checkpoint.backup."""
    for aside in run_dir.set_aside_runs():
        if (aside.checkpoints / WRAPPED_KEY).exists():
            _rotate_run(aside, old_file, new)
    _wrap_again(run_dir.checkpoints, old_file, new)
    record = read_json_object(run_dir.job) or {}
    if not isinstance(settings := record.get("checkpoint"), dict):
        return ""
    settings.update(encryption=True, key_file=new.file, key_command=new.command)
    mode = run_dir.job.stat().st_mode
    write_json(run_dir.job, record)
    run_dir.job.chmod(mode)
    return str(settings.get("backup", ""))


def _wrap_again(folder: Path, old_file: str, new: KeySource) -> None:
    key = None
    with suppress(InputError):  # a rotation that was interrupted can be repeated
        key = read_wrapped(folder, new)
    if not (key := key or read_wrapped(folder, source_for(folder, old_file))):
        raise InputError(f"{folder} is neither an encrypted run nor encrypted data: it has no {WRAPPED_KEY}")
    mode = (folder / WRAPPED_KEY).stat().st_mode
    write_wrapped(folder, key, new)
    (folder / WRAPPED_KEY).chmod(mode)
    say(f"{folder} is unlocked by {new}")


if __name__ == "__main__":
    sys.exit(main())
