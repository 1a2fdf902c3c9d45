"""What a canary tells the user: the difference, and its likely cause."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any

from hpctrain.base.formatting import listed
from hpctrain.errors import ModelError
from hpctrain.run.start.request import DATA
from hpctrain.train.canary.probe import MADE_UP, Probe

_MOST_CAUSES = 4


@dataclass(frozen=True)
class CanaryVerdict:
    """`remedy` is empty if the results may well be right."""

    text: str
    remedy: str = ""

    def enforce(self, note: Callable[[str], None], *, is_accepted: bool) -> None:
        """Raise ModelError for a difference, unless it `is_accepted`; show all else."""
        if self.remedy and not is_accepted:
            raise ModelError(f"{self.text}. {self.remedy}, or set data.changed=accept to go on as it is")
        note(self.text)


@dataclass(frozen=True)
class CanaryVerdicts:
    """The verdicts for the `entry` "canary" of the checkpoint of a step."""

    step: int
    entry: Mapping[str, Any]
    probe: Probe

    def unchecked(self, reason: str) -> CanaryVerdict:
        """The experiment could not be repeated."""
        text = not_compared(self.step, reason)
        if causes := self.causes():
            text += f". Since then, {causes}"
        return CanaryVerdict(text)

    def other_facts(self) -> CanaryVerdict | None:
        """The first of `Probe.facts` that has changed."""
        for name, before in self.entry.get("facts", {}).items():
            present = self.probe.facts.get(name, before)
            if present == before:
                continue
            detail = ""
            if isinstance(before, list) and len(before) != len(present):
                detail = f": {len(before):,} names have become {len(present):,}"
            elif isinstance(before, list):
                old, new = next(pair for pair in zip(before, present, strict=True) if pair[0] != pair[1])
                detail = f': "{old:.60}" has become "{new:.60}"'
            return CanaryVerdict(f"{name} changed after step {self.step:,}{detail}", "Undo that")
        return None

    def other_samples(self, name: str, error: float) -> CanaryVerdict:
        """This array of the batch differs."""
        usual = "the files have changed, and perhaps the scaling or the classes with them"
        if self.entry["kind"] == MADE_UP:
            usual = "the tokenizer or the image processor of model.pretrained, or a setting of data, has changed"
        difference = f"in the {self.entry['kind']} samples, batch{name} {_differs(error)}"
        return self._difference(f"the data are not prepared as at step {self.step:,}: {difference}", usual)

    def other_outputs(self, name: str, error: float) -> CanaryVerdict:
        """This array of the outputs differs."""
        difference = f"for the {self.entry['kind']} samples, the output{name} {_differs(error)}"
        if "inputs" in self.entry and not self.causes():
            return self.unchecked(f"{difference}, but step() may set it up before each call")
        usual = "its code, a setting or a file that it reads has changed, or it has state that is not in the checkpoint"
        return self._difference(f"the model is not that of step {self.step:,}: {difference}", usual)

    def other_defaults(self, given: Collection[str]) -> CanaryVerdict | None:
        """The outputs are the same, but a default may act on the loss, or on predictions. `given`: no defaults."""
        changes = [self._change_of(name) for name in self._changed_arguments() if name not in given]
        if not changes:
            return None
        return CanaryVerdict(f"since step {self.step:,}, {listed(changes)}; the outputs of the model are the same")

    def changed_attributes(self) -> list[str]:
        """The names of the task's numbers that differ."""
        before = self.entry.get("attributes", {})
        return [name for name, value in self.probe.attributes().items() if before.get(name, value) != value]

    def _difference(self, text: str, usual_cause: str) -> CanaryVerdict:
        if lost := listed(self.changed_attributes()[:_MOST_CAUSES]):
            usual_cause += f" (the task has another {lost}: keep such numbers in its state_dict())"
        remedy = "Undo the change"
        if names := self._changed_arguments():
            remedy += f", pass the earlier value as task.options.{names[0]}"
        return CanaryVerdict(f"{text}. Likely cause: {self.causes() or usual_cause}", remedy)

    def causes(self) -> str:
        """The arguments, files and libraries that have changed; empty if none has."""
        causes = [*map(self._change_of, self._changed_arguments())]
        for name, before in self.entry.get("origins", {}).items():
            present = self.probe.origins.get(name, before)
            if present != before and name.endswith(".py"):
                causes.append(f"{name} was edited")
            elif present != before:
                causes.append(f"{name} {before} has become {present}")
        return listed(causes[:_MOST_CAUSES])

    def _changed_arguments(self) -> list[str]:
        """Objects do not count, because they may differ in each process."""
        before, present = self.entry.get("arguments", {}), self.probe.arguments
        return [name for name, value in present.items() if before.get(name, value) != value and DATA not in value]

    def _change_of(self, argument: str) -> str:
        before, present = self.entry["arguments"][argument], self.probe.arguments[argument]
        if " " in before + present:  # of a text only a digest is recorded
            return f'the task\'s argument "{argument}" has got another value'
        return f'the task\'s argument "{argument}" has changed from {before} to {present}'


def not_compared(step: int, reason: str) -> str:
    """The note on a canary that cannot be checked."""
    return f"the model was not compared with the one that was saved at step {step:,}: {reason}"


def _differs(error: float) -> str:
    return "has another shape" if error == inf else f"differs by about {100 * float(f'{error:.2g}'):g}%"
