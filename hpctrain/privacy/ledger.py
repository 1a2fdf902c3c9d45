"""The privacy ledger of a run: its secrets, and all steps that it has made, also those that no checkpoint has.

    privacy.key     JSON: format, id, secrets (one for each start), sampling, fingerprint; first_step and history of the
                    steps that were made in another directory
    privacy.steps   an `ENTRY` for each noisy gradient, written before that is used

A step that is repeated has the samples of the first time. If its gradient is the same, so is its noise, which reveals
nothing new. Another gradient gets new noise; together they are one Gaussian mechanism with less noise than either.
New steps use the secret of this start, so two copies of a directory never share the noise of a new step.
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

from hpctrain.encryption.cipher import SecretKey
from hpctrain.errors import DataError, HpctrainError, SettingsError
from hpctrain.privacy.keystream import Keystream, derive_key
from hpctrain.whole_file import whole_file, why_not_written

FORMAT = 1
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
            if not _is_consistent(content, entries):
                raise ValueError
        except FileNotFoundError:
            return None
        except OSError as error:
            raise DataError(f"{error.filename} cannot be read: {error.strerror}") from None
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
            raise DataError(
                f"{self.key} or {self.steps.name} is damaged: remove both to continue with the budget of the "
                "checkpoint, which does not count later steps"
            ) from None
        return content, entries

    def write(self, content: Mapping[str, Any], num_entries: int) -> None:
        """The key, and so many entries of the journal. Raises HpctrainError."""
        try:
            with self.steps.open("ab") as journal:
                journal.truncate(num_entries * ENTRY.itemsize)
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
    """Whether every step is counted, and has a secret. Values of other types may raise Python's errors."""
    first, history, keys = content["first_step"], dict(content["history"]), content["secrets"]
    num_samples, batch_size = content["sampling"] or (1, 0)
    steps, places = np.unique(entries["step"], return_index=True)
    return bool(
        [type(content[name]) for name in ("id", "secrets", "fingerprint")] == [str, list, dict]
        and all(type(count) is int and count >= 0 for count in (first, num_samples, batch_size, *history.values()))
        and max(batch_size, 1) <= num_samples
        and first <= sum(history.values())
        and all(1e-100 < noise < 1e100 for noise in (*history, *np.unique(entries["noise"])))
        and all(len(bytes.fromhex(key)) == 32 for key in keys)
        and np.isin(entries["start"], range(len(keys))).all()
        and np.array_equal(steps[places.argsort()] - first, np.arange(len(steps)))
    )


def check_format(content: Mapping[str, Any], name: str) -> None:
    """Raises SettingsError."""
    if content["format"] != FORMAT:
        raise SettingsError(
            f"{name} has format {content['format']!r}, but this version of hpctrain reads format {FORMAT}: install a "
            "newer one"
        )


class Ledger:
    """The same on all ranks.

    Attributes:
        content: of privacy.key.
        step: the number of the next one, from 0.
        history: of all steps that were ever made.
        replays: whether all repeated steps of this start have had their earlier gradients.
        last_noise: the newest multiplier of earlier starts; 0 if there is none.
        is_new: whether it knows only the steps of the checkpoint.
    """

    def __init__(
        self, found: tuple[dict[str, Any], np.ndarray] | None, saved: Mapping[str, Any], test_key: str = ""
    ) -> None:
        """Begin a start. `found`: in the directory. `saved`: the `state` in the checkpoint, if there is one."""
        self.step: int = saved.get("next_step", 0)
        if found and (saved.get("id", found[0]["id"]) != found[0]["id"] or not self._is_in(*found)):
            found = None
        new = {"format": FORMAT, "id": saved.get("id", secrets.token_hex(8)), "first_step": self.step, "secrets": []}
        new |= {"history": saved.get("history", []), "sampling": saved.get("sampling"), "fingerprint": {}}
        self.content, entries = found or (new, np.empty(0, ENTRY))
        self.content["secrets"].append(derive_key(test_key.encode()).hex() if test_key else secrets.token_hex(32))
        self.is_new, self.replays, self.num_entries = not found, True, len(entries)
        self.last_noise = float(entries["noise"][-1] if len(entries) else saved.get("noise", 0.0))
        noises: dict[int, float] = {}
        for step, noise in entries[["step", "noise"]].tolist():
            noises[step] = _together(noises.get(step), noise)
        self.history: Counter[float] = Counter(dict(self.content["history"])) + Counter(noises.values())
        self._noises = {step: noise for step, noise in noises.items() if step >= self.step}
        self._earlier: dict[int, list[Any]] = {}  # the entries of the steps that this start repeats
        for entry in entries[entries["step"] >= self.step]:
            self._earlier.setdefault(int(entry["step"]), []).append(entry)

    def _is_in(self, content: Mapping[str, Any], entries: np.ndarray) -> bool:
        return bool(len(entries) and content["first_step"] <= self.step <= entries["step"].max() + 1)

    def state(self) -> dict[str, Any]:
        """For a checkpoint: nothing in it is secret."""
        kept = {name: self.content[name] for name in ("format", "id", "sampling")}
        return {**kept, "next_step": self.step, "history": [*map(list, self.history.items())]}

    def _key(self, start: int, *purpose: str | int) -> bytes:
        return derive_key(bytes.fromhex(self.content["secrets"][start]), *purpose)

    def key_of_step(self, step: int, *purpose: str | int) -> bytes:
        """The same each time that the step is made. Any thread."""
        return self._key(self._earlier[step][0]["start"] if step in self._earlier else -1, *purpose, step)

    @property
    def is_repeating(self) -> bool:
        """Whether an earlier start has made the next step."""
        return self.step in self._earlier

    def replay(self, sketch: np.ndarray) -> tuple[bytes, float] | None:
        """If the next step has had this gradient before, make it, and return the key and multiplier of its noise."""
        for attempt, entry in enumerate(self._earlier.get(self.step, ()) if self.replays else ()):
            before = (entry["sketch"] ^ self._pad(entry["start"], attempt)).view("<f8")
            if np.abs(before - sketch).max() <= _ROUNDING[0] + _ROUNDING[1] * np.abs(sketch).max():
                self.step += 1
                return self._key(entry["start"], "noise", self.step - 1, attempt), float(entry["noise"])
        return None

    def spend(self, sketch: np.ndarray, noise: float) -> tuple[bytes, bytes]:
        """Make the next step with new noise. Returns its key, and the entry for the journal."""
        step, start = self.step, len(self.content["secrets"]) - 1
        attempt = len(self._earlier.get(step, ()))
        entry = np.array((step, start, noise, sketch.astype("<f8").view("<i8") ^ self._pad(start, attempt)), ENTRY)
        self.replays = self.replays and not attempt
        self.history, self.step = self.history_until(step + 1, noise), step + 1
        return self._key(start, "noise", step, attempt), entry.tobytes()

    def history_until(self, stop: int, noise: float) -> Counter[float]:
        """If the steps before number `stop` are made with this multiplier."""
        repeated = [self._noises[step] for step in range(self.step, min(stop, next(reversed(self._noises), -1) + 1))]
        history = self.history + Counter({noise: max(stop - self.step - len(repeated), 0)})
        if self.replays:
            return history
        return history - Counter(repeated) + Counter(_together(before, noise) for before in repeated)

    def _pad(self, start: int, attempt: int) -> np.ndarray:
        return Keystream(self._key(start, "sketch", self.step, attempt)).words(SKETCH_LENGTH)


def _together(before: float | None, noise: float) -> float:
    """The multiplier of one Gaussian mechanism that equals two on the same samples."""
    return noise if before is None else float((before**-2 + noise**-2) ** -0.5)
