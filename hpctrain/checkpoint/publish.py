"""The last step of a save: a draft becomes a checkpoint, completely or not at all, and old ones are removed.

draft = begin(comm, storage, step, state)      all ranks; rank 0 creates it
snapshot = take_snapshot(comm, arrays)         all ranks
written = write(draft, snapshot)               each rank alone
publish(comm, draft, [written], keep)          all ranks; rank 0 adds the manifest
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from hpctrain.checkpoint import library_files, manifest
from hpctrain.checkpoint.best import kept_names
from hpctrain.checkpoint.snapshot import Held, take_snapshot
from hpctrain.checkpoint.storage import Location, Storage
from hpctrain.checkpoint.write import Draft, DraftFile, WriteFailure, WrittenFiles, write
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import CheckpointError, NonFiniteLossError
from hpctrain.layout.rank_group import RankGroup


def save(
    comm: Communicator,
    storage: Storage,
    step: int,
    state: Mapping[str, Any],
    held: Iterable[Held],
    keep: int | None = None,
) -> Location:
    """All steps of a save, one after the other. All ranks."""
    draft = begin(comm, storage, step, state)
    return publish(comm, draft, [write(draft, take_snapshot(comm, held))], keep)


def begin(comm: Communicator, storage: Storage, step: int, state: Mapping[str, Any]) -> Draft:
    """Create the draft of the checkpoint of `step`. All ranks, with the same `state`.

    Raises CheckpointError if `state` contains anything except finite numbers and strings.
    """
    try:
        encoded = json.dumps(dict(state), allow_nan=False).encode()
    except (TypeError, ValueError) as error:
        raise CheckpointError(
            f"the state of a checkpoint can only contain finite numbers and strings: {error}"
        ) from None
    name, attempt = "", WrittenFiles()
    if comm.rank == 0:
        with attempt.noting_failure(0):
            name = storage.begin(manifest.name_of(step))
    name, failure, save_name = comm.gather_objects((name, attempt.failure, "" if comm.rank else secrets.token_hex(16)))[
        0
    ]
    return Draft(storage, name, step, encoded, comm.rank, failure, save_name, manifest.FROZEN_BASE in state)


def publish(comm: Communicator, draft: Draft, written: Sequence[WrittenFiles], keep: int | None = None) -> Location:
    """Wait until all ranks have written, publish the draft, and `prune` if `keep` is given. All ranks.

    It replaces an earlier checkpoint of the same step. Raises, on every rank, CheckpointError if some rank could not
    write, and NonFiniteLossError if weights are not finite, because such a checkpoint would replace a useful one. The
    draft is then removed, and earlier checkpoints are unchanged.
    """
    of_all = [files for of_rank in comm.gather_objects(written, root=0) for files in of_rank]
    RankGroup(comm.rank, comm.size, comm.gather_objects).once(lambda: _publish_or_remove(draft, of_all, keep))
    return draft.storage.location(manifest.name_of(draft.step))


def _publish_or_remove(draft: Draft, of_all: Sequence[WrittenFiles], keep: int | None) -> None:
    not_finite = sorted({name for files in of_all for name in files.not_finite})
    failure = next((files.failure for files in of_all if files.failure), draft.failure)
    if not failure and not not_finite:
        failure = _complete(draft, {name: entry for files in of_all for name, entry in files.entries.items()})
    if (failure or not_finite) and not draft.failure:
        with suppress(OSError):  # the next writer tries again
            draft.storage.remove(draft.name)
    needed = len(draft.state) + sum(files.num_bytes for files in of_all)
    location = draft.storage.location(manifest.name_of(draft.step))
    if not_finite:
        raise not_finite_error(draft.step, [name.partition("model/")[2] for name in not_finite])
    if failure:
        raise CheckpointError(
            f"cannot write the checkpoint {location}: {failure.why}{failure.where}; "
            f"{draft.storage.room_for(needed, failure.why)}. Earlier checkpoints are not affected"
        )
    if keep is not None:
        prune(draft.storage, keep)


def prune(storage: Storage, keep: int) -> None:
    """Remove all but the `keep` checkpoints written last, and the best. One rank calls it.

    A checkpoint that is visibly incomplete does not count and is left for the user to inspect.

    Raises ValueError unless keep >= 1, and CheckpointError if one cannot be removed.
    """
    if keep < 1:
        raise ValueError(f"keep is {keep}, but must be at least 1")
    if len(storage.names()) <= keep:
        return
    complete = [name for name in manifest.newest_first(storage) if manifest.is_complete(storage, name)]
    folder = Path(str(storage.location()))
    if complete and any((folder / complete[0]).glob("*/")):  # only libraries write folders
        complete = [name for name in complete if library_files.has_saved_sizes(folder / name)]
    best = kept_names(folder)
    try:
        for name in complete[keep:]:
            if name not in best:
                with suppress(FileNotFoundError):  # a user prunes too
                    storage.remove(name)
    except OSError as error:
        raise CheckpointError(f"cannot remove old checkpoints in {storage.location()}: {error.strerror}") from error


def _complete(draft: Draft, entries: dict[str, dict[str, Any]]) -> WriteFailure | None:
    """Add state and manifest, and publish. The manifest is written last, after this rank sees the files of all."""
    storage, attempt = draft.storage, WrittenFiles()
    with attempt.noting_failure(draft.rank):
        with closing(storage.create(draft.name, manifest.STATE)) as file:
            # Indenting is slow, so it is not done in `begin`, for which training waits.
            state = DraftFile(draft, file, manifest.STATE)
            state.write(json.dumps(json.loads(draft.state), indent=1).encode())
            entries[manifest.STATE] = state.finish()
        sequence = manifest.next_sequence(storage)
        content = manifest.build(draft.step, sequence, entries, storage.key, draft.save, has_base=draft.has_base)
        manifest.check_sizes(storage, draft.name, content)
        with closing(storage.create(draft.name, manifest.NAME)) as file:
            file.write(manifest.encode(content))
        storage.publish(draft.name, manifest.name_of(draft.step))
    return attempt.failure


def not_finite_error(step: int, weights: Sequence[str]) -> NonFiniteLossError:
    """For all ranks to raise, in place of a save."""
    first, *others = dict.fromkeys(weights)
    more = f" and {len(others)} more" if others else ""
    error = NonFiniteLossError(
        f"after step {step} the weights {first}{more} are not finite, so no checkpoint is written"
    )
    error.is_everywhere = True
    return error
