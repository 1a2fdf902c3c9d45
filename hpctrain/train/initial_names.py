"""Checks that the columns, categories and classes of a job are where its initial weights expect them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.data.preparation_file import from_state
from hpctrain.data.sources.names import not_among, shown
from hpctrain.errors import SettingsError
from hpctrain.train.weights_origin import preparation_of, pretrained_of


@dataclass(frozen=True)
class ChangedNames:
    """Inputs or classes that could not be matched by name.

    Attributes:
        what: "inputs" or "classes".
        before, now: the names in the run of the weights, and in this job.
        width, axis: the layer that depends on the names has a weight of this length on this axis.
    """

    what: str
    before: Sequence[str]
    now: Sequence[str]
    width: int
    axis: int

    def __str__(self) -> str:
        text = f"the {self.what} were {shown(self.before)}, and are {shown(self.now)}"
        unknown = not_among(self.now, self.before)
        return f"{text} (unknown to the weights: {shown(unknown)})" if unknown else text

    def check(self, new_shapes: Sequence[tuple[int, ...]]) -> None:
        """Raise SettingsError if a known name would get the weights of another. `new_shapes`: of the new weights."""
        if any(len(shape) > 1 and shape[self.axis] == self.width for shape in new_shapes):
            return
        known = {*self.before}
        for before, now in zip(self.before, self.now, strict=False):
            if now != before and now in known:
                raise SettingsError(
                    f'training.initial_weights: {self}, so "{now}" would get the weights of "{before}". Use the same '
                    f"{self.what}, or name their layer in training.new_weights; to match by position, start from a "
                    "file of `hpctrain checkpoint export`"
                )


def changed_names(checkpoint: Checkpoint, state: Mapping[str, Any]) -> list[ChangedNames]:
    """Compare the checkpoint of the initial weights with `state`, which is that of this job's checkpoints."""
    changes = []
    if "pretrained" in state:
        classes = state["pretrained"].get("classes", [])
        changes.append(ChangedNames("classes", pretrained_of(checkpoint).get("classes", []), classes, len(classes), 0))
    elif "preparation" in state and (before := preparation_of(checkpoint)):
        now = from_state(state["preparation"], "this job")
        inputs_before, inputs = before["features"].tolist(), now["features"].tolist()
        if not inputs_before and not inputs:  # arrays are joined in the order of data.features, or else sorted
            inputs_before = checkpoint.state.get("features") or sorted(state.get("features", []))
            inputs = state.get("features") or sorted(inputs_before)
        changes.append(ChangedNames("inputs", inputs_before, inputs, int(now["shape"].prod()), 1))
        classes = [*map(str, now["classes"])]
        changes.append(ChangedNames("classes", [*map(str, before["classes"])], classes, len(classes), 0))
    return [change for change in changes if change.before and change.now and change.before != change.now]
