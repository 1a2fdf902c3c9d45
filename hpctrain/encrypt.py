"""`python -m hpctrain.encrypt SOURCE FOLDER`: encrypts data files, also those in Crypt4GH, without a plain copy.

Jobs do not read Crypt4GH themselves: its segments can be reordered or cut off unnoticed.
"""

from __future__ import annotations

import getpass
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from hpctrain.base.formatting import count, size
from hpctrain.base.printable import say
from hpctrain.errors import DataError, EnvironmentProblem, InputError
from hpctrain.job.arguments import Parser, reporting_errors
from hpctrain.launch.environment import crypt4gh_passphrase
from hpctrain.launch.user_key import key_source
from hpctrain.security.cipher import MAGIC, EncryptingWriter
from hpctrain.security.data_folder import OWN_FILES, FileContent, write_folder
from hpctrain.security.keys import KeySource

_DESCRIPTION = """\
Encrypt a file, or all files of a folder, into a new folder. They keep their names:

  hpctrain encrypt rain.csv secret --key-file my.key
  hpctrain train rain.toml data.path=secret/rain.csv checkpoint.key_file=my.key
"""
_CRYPT4GH = b"crypt4gh\1\0\0\0"


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = Parser("python -m hpctrain.encrypt", description=_DESCRIPTION, epilog="See docs/encryption.md.")
    parser.add_argument("source", metavar="SOURCE", type=Path, help="a file or a folder, which stays as it is")
    parser.add_argument("folder", metavar="FOLDER", type=Path, help="is created")
    parser.add_argument("--key-file", default="", help="from `hpctrain key new`; default: by the environment")
    parser.add_argument("--crypt4gh-key", default="", metavar="FILE", help="your private key for files in Crypt4GH")
    given = parser.parse_args(arguments)
    private_key = _crypt4gh_key(given.crypt4gh_key) if given.crypt4gh_key else None
    try:
        _encrypt(given.source, given.folder, key_source(given.key_file), private_key)
    except OSError as error:
        raise DataError(f"nothing is encrypted: {error.filename or given.folder}: {error.strerror}") from None
    return 0


def _encrypt(source: Path, folder: Path, key: KeySource, private_key: bytes | None) -> None:
    if os.path.lexists(folder):
        raise InputError(f"{folder} already exists: name a new folder")
    if folder.resolve().is_relative_to(source.resolve()):
        raise InputError(f"{folder} lies in {source}: name a folder outside of it")
    key.check_outside(source)
    files: dict[str, FileContent] = {}
    for path in _files(source, ()):
        name = path.name if path == source else str(path.relative_to(source))
        name = name.removesuffix(".c4gh") if private_key else name
        if Path(name).name in OWN_FILES or name in files:
            raise DataError(f"{path}: the name {name} is taken in {folder}; are these data encrypted already?")
        files[name] = partial(_copy, path, private_key)
    if not files:
        raise DataError(f"{source} has no files")
    folder.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(".partial", f".{folder.name}.", folder.parent) as hidden:
        (draft := Path(hidden, folder.name)).mkdir(0o700)
        num_bytes = write_folder(draft, files, key)
        draft.rename(folder)
    path = folder if source.is_dir() else folder / next(iter(files))
    say(f"encrypted {count(len(files), 'file')}, {size(num_bytes)}: set data.path={path}. {source} is still there")


def _files(path: Path, above: tuple[Path, ...]) -> Iterator[Path]:
    """Hidden ones too. Links to folders are followed, unless they lead back into the source, or above it."""
    real = path.resolve(strict=True)
    if path.is_file():
        yield path
    elif not path.is_dir():
        raise DataError(f"{path} is neither a regular file nor a folder")
    elif not (path.is_symlink() and any(real.is_relative_to(other) or real in other.parents for other in above)):
        for inner in sorted(path.iterdir()):
            yield from _files(inner, (*above, real))


def _copy(path: Path, private_key: bytes | None, writer: EncryptingWriter) -> None:
    with path.open("rb") as file:
        if file.peek().startswith(MAGIC):
            raise DataError(f"{path} is encrypted already; `hpctrain key rotate` changes the key")
        if not file.peek().startswith(_CRYPT4GH):
            shutil.copyfileobj(file, writer, 2**20)
            return
        if private_key is None:
            raise DataError(f"{path} is a Crypt4GH file: give your private key with --crypt4gh-key")
        from crypt4gh import header, lib

        try:  # not by `lib.decrypt`, which swallows every OSError: a full disk would cut the file silently
            keys, edits = header.deconstruct(file, [(0, private_key, None)])
            next(output := lib.limited_output(process=writer.write))
            if edits is None:
                lib.body_decrypt(file, keys, output, 0)
            else:
                lib.body_decrypt_parts(file, keys, output, [*edits])
        except (ValueError, AssertionError):
            raise DataError(f"{path} is damaged, or was not encrypted for this --crypt4gh-key") from None


def _crypt4gh_key(path: str) -> bytes:
    try:
        from crypt4gh.keys import get_private_key
    except ImportError:
        raise EnvironmentProblem(
            '--crypt4gh-key needs the package crypt4gh: pip install "hpctrain[crypt4gh]"'
        ) from None
    try:
        return bytes(get_private_key(path, lambda: crypt4gh_passphrase() or getpass.getpass(f"Passphrase of {path}: ")))
    except (Exception, SystemExit):  # the library exits after a wrong passphrase
        raise InputError(f"{path} is no readable private key, or its passphrase (C4GH_PASSPHRASE) is wrong") from None


if __name__ == "__main__":
    sys.exit(main())
