"""Finds the user's key, and unlocks checkpoints and data with it."""

from __future__ import annotations

from contextlib import suppress
from os.path import expanduser
from pathlib import Path

from hpctrain.base.url import is_url
from hpctrain.base.whole_file import read_json_object
from hpctrain.errors import AuthenticationError, SettingsError
from hpctrain.job.settings import Checkpoint
from hpctrain.launch.environment import key_variables
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.cipher import SecretKey
from hpctrain.security.data_folder import EncryptedFolder
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import WRAPPED_KEY, KeySource, read_wrapped, write_wrapped
from hpctrain.security.record_seal import new_run_key


def key_source(file: str | Path = "", command: str = "") -> KeySource:
    """These, or else what the environment names."""
    return KeySource(expanduser(file), command) if file or command else KeySource(*key_variables())


def keyring_of(settings: Checkpoint) -> Keyring:
    """That of a job or a script. Nothing is read yet."""
    return Keyring(key_source(settings.key_file, settings.key_command), settings.is_encrypted)


def checked_keyring(settings: Checkpoint) -> Keyring:
    """The same before a job starts. Raises InputError if its key file cannot be used."""
    keyring = keyring_of(settings)
    if settings.key_file:  # a command or a variable may only exist in the job
        _ = keyring.source.key
    return keyring


def open_encrypted(folder: str | Path, *, key_file: str | Path = "", key_command: str = "") -> EncryptedFolder:
    """Open a folder that `hpctrain encrypt` has written, to read its files in your own Dataset.

    Any process may call it alone. By default it uses the key of the open run, or else the key that the environment
    names. The guide is docs/encryption.md.

    Args:
        folder: the encrypted folder.
        key_file: the file that holds the key.
        key_command: a command that prints the key, in place of `key_file`.

    Returns:
        An `EncryptedFolder`, which lists the files and opens them.

    Raises:
        InputError: if the key is missing or wrong, or the folder cannot be read.

    Example:
        folder = hpctrain.open_encrypted("secret", key_file="data.key")
        for name in folder.names:
            with folder.open(name) as file:
                content = file.read()
    """
    keyring = Keyring.current()
    if key_file or key_command or not keyring.source:
        keyring = Keyring(key_source(key_file, key_command))
    return EncryptedFolder(Path(folder).expanduser().absolute(), keyring)


def source_for(folder: Path, key_file: str | Path = "") -> KeySource:
    """For a folder of checkpoints; the last choice is the key file in job.json. A command there is never run."""
    return key_source(key_file) or KeySource(_recorded(folder).key_file)


def _recorded(folder: Path) -> Checkpoint:
    """The settings of the run of these checkpoints; the defaults if they cannot be read."""
    run_dir = RunDir(folder.resolve().parent)
    with suppress(ValueError, RecursionError):
        if run_dir.checkpoints == folder.resolve():
            return Checkpoint.model_validate((read_json_object(run_dir.job) or {}).get("checkpoint"))
    return Checkpoint()


def checkpoint_key(folder: Path, key_file: str | Path = "") -> SecretKey | None:
    """To read these checkpoints outside of a run. With `key_file` they must be encrypted. Raises InputError."""
    key = read_wrapped(folder, source_for(folder, key_file))
    if not key and (key_file or _recorded(folder).is_encrypted):
        raise _not_encrypted(folder)
    return key


def run_keys(
    run_dir: RunDir, settings: Checkpoint, resume: str, source: KeySource
) -> tuple[SecretKey | None, SecretKey | None]:
    """That of the run, which its first start creates, and that of a checkpoint that `resume` names by its path.

    For the holder of the lock. Raises InputError.
    """
    named = None if resume in ("no", "auto") else _key_to_continue(Path(resume).parent, settings, source)
    return _own_key(run_dir, settings, source), named


def _key_to_continue(folder: Path, settings: Checkpoint, source: KeySource) -> SecretKey | None:
    if settings.encryption == "auto" and not settings.is_encrypted:
        _check_plain(folder)
    key = read_wrapped(folder, source)
    if settings.is_encrypted and not key:
        raise _not_encrypted(folder)
    return key


def _own_key(run_dir: RunDir, settings: Checkpoint, source: KeySource) -> SecretKey | None:
    if not settings.is_encrypted:
        _check_plain(run_dir.checkpoints)
        return None
    source.check_outside(run_dir.path)
    if settings.backup and not is_url(settings.backup):
        source.check_outside(settings.backup)
    if not (key := read_wrapped(run_dir.checkpoints, source)):
        if run_dir.has_checkpoint:
            raise _not_encrypted(run_dir.checkpoints)
        write_wrapped(run_dir.checkpoints, key := new_run_key(), source)
    return key


def _check_plain(folder: Path) -> None:
    if (folder / WRAPPED_KEY).exists():
        raise SettingsError(
            f"{folder} is encrypted, but this run is not: set checkpoint.key_file or checkpoint.key_command, or "
            "checkpoint.encryption=true for a key in the environment"
        )


def _not_encrypted(folder: Path) -> AuthenticationError:
    return AuthenticationError(
        f"{folder} should be encrypted, but has no {WRAPPED_KEY}: restore it if it was lost. A run that began "
        "without encryption stays so; an encrypted one can start from its weights, with training.initial_weights"
    )
