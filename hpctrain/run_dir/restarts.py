"""restarts.json: when a supervised run began, and the failures after which it was started again."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from hpctrain.base import formatting
from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.run_dir.run_dir import RunDir

FORMAT = 1


@dataclass
class Restart:
    """One failure, and what followed.

    Attributes:
        time: when the supervisor noticed it, in seconds since 1970.
        cause: one line.
        step: the last that the failed ranks made; 0 if they made none.
        ranks: of the next start.
        lost_steps: those that are made again; None until a start has found its checkpoint.
    """

    time: float
    cause: str
    step: int
    ranks: int
    lost_steps: int | None = None


@dataclass
class RestartHistory:
    """The content of the file. `began`: the first supervised start, in seconds since 1970, after `first_step`."""

    began: float
    restarts: list[Restart] = field(default_factory=list)
    first_step: int = 0

    @classmethod
    def read(cls, run_dir: RunDir) -> RestartHistory | None:
        """None if there is none that can be read: it only serves reports."""
        content = read_json_object(run_dir.restarts) or {}
        try:
            restarts = [
                Restart(
                    float(entry["time"]),
                    str(entry["cause"]),
                    int(entry["step"]),
                    int(entry["ranks"]),
                    None if entry["lost_steps"] is None else int(entry["lost_steps"]),
                )
                for entry in content["restarts"]
            ]
            history = cls(float(content["began"]), restarts, int(content["first_step"]))
            return history if content["format"] == FORMAT else None
        except (KeyError, TypeError, ValueError, OverflowError):
            return None

    def add(self, restarts: Iterable[Restart]) -> None:
        """Append those that it does not have."""
        known = {restart.time for restart in self.restarts}
        self.restarts += [restart for restart in restarts if restart.time not in known]

    def continue_from(self, step: int) -> None:
        """A start has found the checkpoint of this step."""
        for restart in self.restarts:
            if restart.lost_steps is None:
                restart.lost_steps = max(0, restart.step - step)

    def summary(self) -> dict[str, Any]:
        """Its entries in summary.json."""
        return {
            "restarts": len(self.restarts),
            "restart_causes": [restart.cause for restart in self.restarts],
            "lost_steps": sum(restart.lost_steps or 0 for restart in self.restarts),
        }

    def write(self, run_dir: RunDir) -> None:
        """Raises HpctrainError if it cannot be written."""
        write_json(run_dir.restarts, {"format": FORMAT, **asdict(self)})


def describe_restarts(summary: Mapping[str, Any]) -> str:
    """E.g. "2 restarts, 17 lost steps, goodput 93%", from these entries of a summary; empty without them."""
    parts = []
    if summary.get("restarts"):
        parts = [formatting.count(summary["restarts"], "restart"), formatting.count(summary["lost_steps"], "lost step")]
    if summary.get("goodput") is not None:
        parts.append(f"goodput {formatting.percent(summary['goodput'], 0)}")
    return ", ".join(parts)
