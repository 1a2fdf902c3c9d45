"""The privacy ledger of a run: its secrets, and all steps that it has made, also those that no checkpoint has.

    privacy.key     JSON: format, id, sampling, fingerprint; `secrets` and `starts`, with an item for each start that
                    has made a step; `spent`, the steps that were known at the last of them
    privacy.steps   an `ENTRY` for each noisy gradient, written before that is used

A step that the same program makes again from the same state is replayed: it has the same samples and noise, which
reveals nothing new. Every other step uses the secret of this start, and counts. The gradient has no part in this
decision, or epsilon would tell whether a change has affected a sample.

Steps are counted by the start that made them, here and in checkpoints. So a ledger and a checkpoint can be merged,
whichever is older, and also if they come from two copies of a run.
"""

from __future__ import annotations

import json
import os
import secrets
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.whole_file import whole_file, why_not_written
from hpctrain.errors import DataError, HpctrainError, SettingsError
from hpctrain.migrations.privacy_ledger import ANY_PROGRAM, FORMAT, READ_FORMATS, migrated
from hpctrain.privacy.keystream import Keystream, derive_key
from hpctrain.security.cipher import SecretKey

SKETCH_LENGTH = 4
ENTRY = np.dtype([("step", "<i8"), ("start", "<i8"), ("noise", "<f8"), ("sketch", "<i8", SKETCH_LENGTH)])
"""`start`: the number of its secret. `sketch`: random projections of the gradient, float64, encrypted."""

_ROUNDING = 1e-4, 1e-5  # of a sketch: in clipping norms, and relative


@dataclass(frozen=True)
class LedgerFiles:
    """Only rank 0 uses them. `run_key` encrypts the file `key`."""

    key: Path
    steps: Path
    run_key: SecretKey | None = None

    def read(self) -> tuple[dict[str, Any], np.ndarray] | None:
        """None if one is missing. Raises DataError and SettingsError."""
        try:
            text, journal = self.key.read_bytes(), self.steps.read_bytes()
            content = json.loads(self.run_key.unseal(text, [self.key.name], self.key) if self.run_key else text)
            check_format(content, str(self.key))
            entries = np.frombuffer(journal, ENTRY, len(journal) // ENTRY.itemsize)
            entries = entries[: len(np.trim_zeros(entries["noise"], "b"))]  # a crash may leave zeros
            content = migrated(content, [*zip(entries["step"].tolist(), entries["noise"].tolist(), strict=True)])
            if not _is_consistent(content, entries):
                raise ValueError
        except FileNotFoundError:
            return None
        except OSError as error:
            raise DataError(f"{error.filename} cannot be read: {error.strerror}") from None
        except (ValueError, KeyError, TypeError, ArithmeticError, RecursionError):
            raise DataError(
                f"{self.key} or {self.steps.name} is damaged: remove both, and give the number of steps that the run "
                "has made after its checkpoint as privacy.lost_steps"
            ) from None
        return content, entries

    def write(self, content: Mapping[str, Any], num_entries: int) -> None:
        """The key, and so many entries of the journal. Raises HpctrainError."""
        try:
            entries = self.steps.read_bytes()[: num_entries * ENTRY.itemsize] if num_entries else b""
            with whole_file(self.steps) as journal:  # a new file: a copy of the run may have a hard link to this one
                journal.write(entries)
            with whole_file(self.key) as file:
                os.fchmod(file.fileno(), 0o600)
                text = json.dumps(content).encode()
                file.write(self.run_key.seal(text, [self.key.name]) if self.run_key else text)
        except OSError as error:
            raise HpctrainError(f"cannot write {self.key}: {why_not_written(error, self.key)}") from error

    def append(self, entries: bytes, *, sync: bool = False) -> None:
        """Raises HpctrainError."""
        try:
            with self.steps.open("ab") as journal:
                journal.write(entries)
                if sync:
                    journal.flush()
                    os.fsync(journal.fileno())
        except OSError as error:
            raise HpctrainError(f"cannot write {self.steps}: {why_not_written(error, self.steps)}") from error


def _is_consistent(content: Mapping[str, Any], entries: np.ndarray) -> bool:
    """Whether every step has a start and a secret. Values of other types may raise Python's errors."""
    keys, starts = content["secrets"], content["starts"]
    num_samples, batch_size = content["sampling"] or (1, 0)
    counts = [num_samples, batch_size, *(count for _, _, count in content["spent"])]
    noises = [*np.unique(entries["noise"]), *(noise for _, noise, _ in content["spent"])]
    return bool(
        [type(content[name]) for name in ("id", "secrets", "starts", "fingerprint")] == [str, list, list, dict]
        and all(type(start[name]) is str for start in starts for name in ("id", "after", "program"))
        and all(type(start_id) is str for start_id, _, _ in content["spent"])
        and all(type(count) is int and count >= 0 for count in counts)
        and max(batch_size, 1) <= num_samples
        and all(1e-100 < noise < 1e100 for noise in noises)
        and [len(bytes.fromhex(key)) for key in keys] == [32] * len(starts)
        and np.isin(entries["start"], range(len(keys))).all()
    )


def check_format(content: Mapping[str, Any], name: str) -> None:
    """Raises SettingsError."""
    if content["format"] not in READ_FORMATS:
        raise SettingsError(
            f"{name} has format {content['format']!r}, but this version of hpctrain reads formats up to {FORMAT}: "
            "install a newer one"
        )


class Ledger:
    """The same on all ranks.

    Attributes:
        content: of privacy.key.
        step: the number of the next one, from 0.
        last_noise: the newest multiplier of earlier starts; 0 if there is none.
        is_new: whether it knows only the steps of the checkpoint.
    """

    def __init__(
        self, stored: tuple[dict[str, Any], np.ndarray] | None, saved: Mapping[str, Any], test_key: str = ""
    ) -> None:
        """Begin a start. `stored`: in the directory. `saved`: the `state` in the checkpoint, if there is one."""
        if stored and saved.get("id", stored[0]["id"]) != stored[0]["id"]:
            stored = None
        new = {"format": FORMAT, "id": saved.get("id", secrets.token_hex(8)), "sampling": saved.get("sampling")}
        new |= {"fingerprint": {}, "secrets": [], "starts": [], "spent": []}
        self._entries: np.ndarray
        self.content, self._entries = stored or (new, np.empty(0, ENTRY))
        self.is_new = not stored
        self.num_entries = len(self._entries)
        self.step: int = saved.get("next_step", 0)
        self.last_noise = float(self._entries["noise"][-1] if self.num_entries else saved.get("noise", 0.0))
        self._spent = _spent_in(self.content) | _spent_in(saved) | self._spent_in_journal()
        self._last_start: str = saved.get("last_start", self.content["id"])  # it has made the step before
        self._replays: dict[int, Any] = {}  # entries by their steps

        secret = derive_key(test_key.encode()) if test_key else secrets.token_bytes(32)
        start_id = derive_key(secret, "start", self._spent.total())[:8].hex()
        self._start = {"id": start_id, "after": self._last_start, "program": ""}
        self.content["secrets"].append(secret.hex())
        self.content["starts"].append(self._start)
        self.content["spent"] = self.state()["spent"]

    def _spent_in_journal(self) -> Counter[tuple[str, float]]:
        """Entries of format 1 are left out: they were counted when it was read."""
        ids = [start["id"] for start in self.content["starts"]]
        steps = self._entries[["start", "noise"]].tolist()
        return Counter((ids[start], noise) for start, noise in steps if ids[start] != self.content["id"])

    def add_lost_steps(self, number: int, noise: float) -> None:
        """Count steps of an earlier start that no file knows any more."""
        if number:
            self._spent[f"before {self._start['id']}", noise] += number
            self.content["spent"] = self.state()["spent"]

    def exclude_format_1(self) -> None:
        """Replay none of the steps that were recorded in that format."""
        for start in self.content["starts"]:
            if start["program"] == ANY_PROGRAM:
                start["program"] = ""

    def set_program(self, program: str, initial_weights: str, *, may_replay: bool) -> None:
        """Decide which steps are replayed, by digests of the program and, before step 0, of the weights."""
        if not self.step:
            self._last_start = initial_weights
        step, last = self.step, self._last_start
        newest = self._newest_entries() if may_replay else {}
        while (step, last) in newest:
            start = self.content["starts"][newest[step, last]["start"]]
            if start["program"] not in (program, ANY_PROGRAM):
                break
            self._replays[step] = newest[step, last]
            last = start["id"]
            step += 1
        self._start.update(program=program, after=last)

    def _newest_entries(self) -> dict[tuple[int, str], Any]:
        """Those from the next step on, by their step and the start that has made the step before."""
        newest = {}
        for index in np.flatnonzero(self._entries["step"] >= self.step):
            entry = self._entries[index]
            start = self.content["starts"][entry["start"]]
            is_first = index == 0 or self._entries[index - 1]["start"] != entry["start"]
            newest[int(entry["step"]), start["after" if is_first else "id"]] = entry
        return newest

    @property
    def history(self) -> Counter[float]:
        """The number of all steps that were ever made, by their multiplier."""
        history = Counter[float]()
        for (_, noise), count in self._spent.items():
            history[noise] += count
        return history

    @property
    def first_new_step(self) -> int:
        """The next step that is not replayed."""
        return max(self.step, next(reversed(self._replays), -1) + 1)

    def history_until(self, stop: int, noise: float) -> Counter[float]:
        """The history if the new steps before number `stop` are made with this multiplier."""
        return self.history + Counter({noise: max(stop - self.first_new_step, 0)})

    def state(self) -> dict[str, Any]:
        """For a checkpoint: nothing in it is secret."""
        kept = {name: self.content[name] for name in ("format", "id", "sampling")}
        spent = [[start_id, noise, count] for (start_id, noise), count in self._spent.items()]
        return {**kept, "next_step": self.step, "last_start": self._last_start, "spent": spent}

    def _secret(self, step: int) -> bytes:
        start = self._replays[step]["start"] if step in self._replays else -1
        return bytes.fromhex(self.content["secrets"][start])

    def key_of_step(self, step: int, *purpose: str | int) -> bytes:
        """It is the same when the step is replayed. Any thread."""
        return derive_key(self._secret(step), *purpose, step)

    def _key_of_entry(self, purpose: str) -> bytes:
        return derive_key(self._secret(self.step), purpose, self.step, 0)  # stored steps need the 0

    def _pad(self) -> np.ndarray:
        return Keystream(self._key_of_entry("sketch")).words(SKETCH_LENGTH)

    def replay(self, sketch: np.ndarray) -> tuple[bytes, float]:
        """Make the next step again, and return the key and multiplier of its noise.

        Raises SettingsError for another gradient: with the same noise, the difference of the two would have none.
        """
        entry = self._replays[self.step]
        before = (entry["sketch"] ^ self._pad()).view("<f8")
        if not np.abs(before - sketch).max() <= _ROUNDING[0] + _ROUNDING[1] * np.abs(sketch).max():
            error = SettingsError(
                f"step {self.step + 1:,} has another gradient than before the restart, so it cannot use the same "
                "noise: restore the data and the program, or set privacy.replay=false to count repeated steps again"
            )
            error.is_everywhere = True
            raise error
        return self._advance(self.content["starts"][entry["start"]]["id"]), float(entry["noise"])

    def spend(self, sketch: np.ndarray, noise: float) -> tuple[bytes, bytes]:
        """Make the next step with new noise. Returns its key, and the entry for the journal."""
        encrypted = sketch.astype("<f8").view("<i8") ^ self._pad()
        entry = np.array((self.step, len(self.content["starts"]) - 1, noise, encrypted), ENTRY)
        self._spent[self._start["id"], noise] += 1
        return self._advance(self._start["id"]), entry.tobytes()

    def _advance(self, start_id: str) -> bytes:
        key = self._key_of_entry("noise")
        self.step += 1
        self._last_start = start_id
        return key


def _spent_in(content: Mapping[str, Any]) -> Counter[tuple[str, float]]:
    """The steps in privacy.key or in a checkpoint, by their start and multiplier."""
    if content.get("format") == 1:
        return Counter({(content["id"], noise): count for noise, count in content["history"]})
    return Counter({(start_id, noise): count for start_id, noise, count in content.get("spent", ())})
