"""An export has the permissions of its run from its first byte, and may be signed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from hpctrain.base.whole_file import why_not_written
from hpctrain.errors import CheckpointError, InputError
from hpctrain.job.data_access import copy_access
from hpctrain.job.record import read_record
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access
from hpctrain.security.keys import WRAPPED_KEY
from hpctrain.security.signing import signer


@contextmanager
def exporting(checkpoint: Path, target: Path, private_key: Path | None) -> Iterator[Path]:
    """Yields the path of the file or folder to write, which becomes `target`. Raises InputError and CheckpointError."""
    sign = signer(private_key) if private_key else None
    access = _access_of(checkpoint)
    if not (access.limits or sign):
        yield target
        return
    try:
        access.make_parents(target)
        with TemporaryDirectory(".partial", f".{target.name}.", target.parent) as drafts:
            yield Path(drafts, target.name)
            if sign:
                sign(Path(drafts, target.name))
            for draft in sorted(Path(drafts).iterdir(), reverse=True):  # a signature before its file
                access.restrict_tree(draft)
                draft.rename(target.with_name(draft.name))
    except OSError as error:
        raise CheckpointError(f"cannot write {target}: {why_not_written(error, target)}") from error


def _access_of(checkpoint: Path) -> Access:
    try:
        record = read_record(RunDir(checkpoint.resolve().parent.parent).job)
        return copy_access(with_present_paths(record), looks_at_data=True)
    except InputError:  # it was taken out of its run directory
        return Access(
            private=checkpoint.resolve().with_name(WRAPPED_KEY).exists() or not checkpoint.stat().st_mode & 0o007
        )
