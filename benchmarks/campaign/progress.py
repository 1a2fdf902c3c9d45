"""Which parts of a campaign are complete, so that the same command resumes it."""

from __future__ import annotations

import json
from pathlib import Path

from benchmarks.campaign.parts import Part
from benchmarks.harness.result_files import Environment

VERSION = 1


class Progress:
    """The file campaign.json in the folder of a commit's results.

    Attributes:
        machine: what the campaign began on, as `describe_machine` says it.
        seconds: command of a complete part -> how long it took.
    """

    def __init__(self, folder: Path, machine: Environment) -> None:
        self._file = folder / "campaign.json"
        stored = json.loads(self._file.read_text(encoding="utf-8")) if self._file.exists() else {}
        self.machine: Environment = stored.get("machine", machine)
        self.seconds: dict[str, float] = stored.get("seconds", {})

    def has(self, part: Part) -> bool:
        return part.command in self.seconds

    def add(self, part: Part, seconds: float) -> None:
        self.seconds[part.command] = round(seconds)
        draft = self._file.with_suffix(".draft")
        content = {"version": VERSION, "machine": self.machine, "seconds": self.seconds}
        draft.write_text(json.dumps(content, indent=1), encoding="utf-8")
        draft.replace(self._file)

    def differences(self, machine: Environment) -> str:
        """How a machine or a checkout differs from the one on which the campaign began; empty if it does not."""
        changed = [name for name, value in self.machine.items() if machine.get(name) != value]
        return ", ".join(f"{name} is {machine.get(name)} and was {self.machine[name]}" for name in changed)
