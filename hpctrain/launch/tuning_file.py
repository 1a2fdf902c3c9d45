"""Tuning file of a job: rank 0 reads it for all ranks."""

from __future__ import annotations

from pathlib import Path

from hpctrain.collectives.all_reduce import ALGORITHMS
from hpctrain.collectives.tuning.file import read
from hpctrain.collectives.tuning.table import TuningTable, family
from hpctrain.collectives.tuning.tuning import Tuning
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import SettingsError
from hpctrain.launch.host import cpu_model


def agreed_tuning(comm: Communicator, file: str, crowded: bool) -> Tuning:
    """The tables of `file`, if one is named, the processor of rank 0, and whether any rank's node is `crowded`.

    All ranks must call it, and get the same result. All raise SettingsError if rank 0 cannot use the file.
    """
    found = (_tables(file), cpu_model()) if comm.rank == 0 else ((), "")
    gathered = comm.gather_objects((*found, crowded))
    tables, processor, _ = gathered[0]
    if isinstance(tables, SettingsError):
        raise tables
    return Tuning(tables, any(is_crowded for *_, is_crowded in gathered), processor)


def notes_on(tuning: Tuning, library: str, file: str) -> list[str]:
    """A note if the file has no measurements of the MPI `library` in use."""
    families = sorted({table.family for table in tuning.tables})
    if not families or family(library) in families:
        return []
    return [
        f"{file} was measured with {', '.join(families)}, but this job uses {library}: "
        'algorithm "auto" chooses as it does without a file'
    ]


def _tables(file: str) -> tuple[TuningTable, ...] | SettingsError:
    try:
        return read(Path(file).expanduser(), ALGORITHMS) if file else ()
    except SettingsError as error:
        return error
