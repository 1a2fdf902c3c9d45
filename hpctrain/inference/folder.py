"""The folder that `predict` writes. Readers of Parquet skip names that begin with "_" or ".".

part-START-STOP.parquet   the samples from START to before STOP; the names sort in the order of the input
_predictions.json         format, and what the predictions are made of
_SUCCESS                  exists once all samples are there

A part gets its name when it is complete. So the names alone say what is left to do, for any number of ranks.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from hpctrain.base.formatting import listed
from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object, whole_file, why_not_written, write_json, write_whole
from hpctrain.data.sources.files import reading
from hpctrain.errors import EnvironmentProblem, HpctrainError, InputError
from hpctrain.launch.directory_lock import LOCK, hold
from hpctrain.migrations.predictions import migrated
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.security.access import Access

FORMAT = 1
_RECORD, _SUCCESS = "_predictions.json", "_SUCCESS"
_PART = re.compile(r"part-([0-9]{12})-([0-9]{12})\.parquet")
_UNFINISHED = re.compile(r"\.(part-.*|_predictions\.json|_SUCCESS)\.[0-9]+\.partial")
_ADVICE = "name another folder with --out, or remove this one"


class PredictionFolder:
    """Any rank reads and writes parts; only rank 0 calls the other methods, which raise InputError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.accepts_changes = False  # of code, and of data that keep their number of samples

    def read_record(self) -> dict[str, Any]:
        """Return the record of the predictions that are there; empty if there are none. Other content is refused."""
        try:
            names = [file.name for file in afresh(self.path).iterdir()]
        except FileNotFoundError:
            return {}
        except OSError as error:
            raise InputError(f"--out {self.path} cannot be read as a folder: {error.strerror}") from None
        record = read_json_object(self.path / _RECORD)
        if record is None or not isinstance(record.get("step"), int):
            if others := sorted(name for name in names if name != LOCK and not _UNFINISHED.fullmatch(name)):
                raise InputError(f"{self.path} is not empty, but has {others[0]}: name a new folder with --out")
            return {}
        if record.get("format") != FORMAT:
            raise InputError(f"{self.path} has format {record.get('format')!r}, but this version reads {FORMAT}")
        return migrated(record) if self.parts() else {}

    def begun_step(self, checkpoint: str | None) -> int | None:
        """Return the step for which this --checkpoint stood when unfinished predictions began."""
        record = self.read_record()
        return record.get("step") if record.get("checkpoint") == checkpoint and not self.is_complete else None

    @property
    def is_complete(self) -> bool:
        """Whether a command has written all samples."""
        return (self.path / _SUCCESS).exists()

    def open(self, record: Mapping[str, Any], access: Access, stack: ExitStack) -> list[range]:
        """Create or continue the folder, and lock it until `stack` closes; return the samples that are missing."""
        self.check(record)
        try:
            access.make_folder(self.path)
            stack.enter_context(hold(self.path, "wait for its end, or name another folder with --out"))
            self.check(record)  # another job may have written it meanwhile
            for file in self.path.iterdir():
                if _UNFINISHED.fullmatch(file.name):
                    file.unlink()
            missing = self._missing(record["samples"])
            if missing:
                (self.path / _SUCCESS).unlink(missing_ok=True)
                write_json(self.path / _RECORD, {"format": FORMAT, **record})
        except OSError as error:
            raise EnvironmentProblem(f"{self.path} cannot be written: {why_not_written(error, self.path)}") from None
        return missing

    def check(self, record: Mapping[str, Any]) -> None:
        """Refuse to add to predictions that are made of something else."""
        before = self.read_record()
        if not before:
            return
        made = f"{self.path} holds predictions that were made with"
        if before.get("weights") != record["weights"]:
            weights = f"step {before['step']} of {before.get('run')}"
            raise InputError(f"{made} other weights ({weights}). Unless the run has kept that checkpoint, {_ADVICE}")
        compared = [word for word in record["options"].split(" ") if word.partition("=")[0] not in before["guessed"]]
        if before.get("options") != " ".join(compared):
            raise InputError(f"{made} other options ({before.get('options') or 'none'}): {_ADVICE}")
        could_go_on = before.get("samples") == record["samples"] and not self.is_complete
        if not _is_same_content(before, record) and not (could_go_on and self.accepts_changes):
            way_on = ". If you have only corrected samples that were refused, set data.changed=accept" * could_go_on
            raise InputError(f"{made} other data ({before.get('data')} as it was then): {_ADVICE}{way_on}")
        edited = CodeRecord(record.get("code", {})).edited_since(CodeRecord(before["code"]))
        if edited and not (could_go_on and self.accepts_changes):
            way_on = ". If the edit does not change them, set data.changed=accept" * could_go_on
            raise InputError(f"{made} other code ({listed(edited)} as it was then): {_ADVICE}{way_on}")
        if before.get("missing", "refuse") not in ("refuse", record.get("missing")):  # refused samples are in no part
            raise InputError(f"{made} data.missing={before['missing']}: {_ADVICE}")

    def parts(self) -> list[range]:
        """Return the samples of each part."""
        matches = (_PART.fullmatch(file.name) for file in sorted(self.path.iterdir()))
        return [range(int(match[1]), int(match[2])) for match in matches if match]

    def _missing(self, num_samples: int) -> list[range]:
        missing = []
        position = 0
        for part in [*self.parts(), range(num_samples, num_samples)]:
            if part.start < position:
                raise InputError(f"the parts in {self.path} overlap at sample {part.start:,}: {_ADVICE}")
            if part.start > position:
                missing.append(range(position, part.start))
            position = part.stop
        return missing

    def _part_path(self, rows: range) -> Path:
        return self.path / f"part-{rows.start:012d}-{rows.stop:012d}.parquet"

    def read_schema(self, rows: range) -> Any:
        """Return the schema of the part with these samples. Raises DataError."""
        from pyarrow.parquet import read_schema

        with reading(str(self._part_path(rows))):
            return read_schema(self._part_path(rows))

    def read(self, rows: range) -> Any:
        """Return the table of these samples. Raises DataError."""
        from pyarrow.parquet import ParquetFile

        with reading(str(self._part_path(rows))), ParquetFile(self._part_path(rows)) as file:
            return file.read()

    def write(self, rows: range, table: Any) -> None:
        """Write the table of these samples. Raises HpctrainError."""
        import pyarrow as pa
        from pyarrow.parquet import write_table

        path = self._part_path(rows)
        repeating = [field.name for field in table.schema if pa.types.is_string(field.type)]
        try:
            with whole_file(path) as file:
                write_table(table, file, use_dictionary=repeating)
        except OSError as error:
            raise HpctrainError(f"{path} cannot be written: {error.strerror or error}") from error

    def finish(self) -> None:
        """Mark the folder as complete."""
        if not self.is_complete:
            write_whole(self.path / _SUCCESS, b"")


def _is_same_content(before: Mapping[str, Any], record: Mapping[str, Any]) -> bool:
    """That of a user's task is "400-held-1f3a|FILES". If one lacks "held", only length and files compare."""
    earlier, content = str(before.get("content")), str(record["content"])
    samples, is_of_task, files = content.partition("|")
    if not is_of_task or ("-held-" in earlier and "-held-" in samples):
        return earlier == content
    has_same_length = before.get("samples") == record["samples"] and earlier.startswith(samples.partition("-")[0])
    return has_same_length and earlier.endswith(files)
