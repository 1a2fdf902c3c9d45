"""`OptimizerEdits`: names the options that a resumed script has changed in vain, because the checkpoint's win.

Schedulers change options too. So checkpoints record those that each optimizer had before it was first tracked.
A scheduler is treated as an optimizer, with the arguments that it keeps as its options.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.base.signatures import signature_of
from hpctrain.run.saving.set_up_edits import is_option, is_scalar_tensor, shown
from hpctrain.run.saving.tracked_model import tracked_model

_Options = dict[str, list[str]]  # the values of all groups, by the name of the option
# Attributes in which torch's schedulers keep an argument under another name.
_DERIVED = {"_anneal_func_type", "min_lrs", "max_lrs", "total_size", "step_ratio"}
# These compute each rate anew, whereas StepLR and its kind go on from the optimizer's.
_WITH_OWN_RATE = {"LambdaLR", "OneCycleLR", "CyclicLR", "CosineAnnealingWarmRestarts", "SequentialLR"}


class OptimizerEdits:
    """`recorded`: for checkpoints, the class and the options of each optimizer, by its tracked name and its number."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self.recorded: dict[str, tuple[str, _Options]] = {}
        self._known: WeakValueDictionary[int, Any] = WeakValueDictionary()  # by their ids
        self._resumed: dict[str, tuple[Any, _Options, _Options]] = {}  # with the options before and after its load

    @contextmanager
    def tracking(self, objects: Mapping[str, Any], *, is_pending: bool) -> Iterator[None]:
        """Context in which these objects are tracked. `is_pending`: whether the checkpoint is still ahead."""
        new = {}
        for name, thing in objects.items():
            model = tracked_model(thing)
            for number, optimizer in enumerate(model.optimizers if model else [thing]):
                is_optimizer = model or hasattr(thing, "param_groups") or _is_scheduler(thing)
                if is_optimizer and hasattr(optimizer, "__weakref__") and id(optimizer) not in self._known:
                    self._known[id(optimizer)] = optimizer
                    new[f"{name} {number}"] = optimizer, _options_of(optimizer)
        yield
        for label, (optimizer, given) in new.items():
            if is_pending and label in self.recorded:
                self._resumed[label] = optimizer, given, _options_of(optimizer)
            else:
                self._resumed.pop(label, None)
                self.recorded[label] = type(optimizer).__name__, given

    def compare(self, set_anew: Collection[str]) -> None:
        """After a step, for which the script may have set options itself. `set_anew`: the names of some of those."""
        resumed, self._resumed = self._resumed, {}
        for label, (optimizer, given, loaded) in resumed.items():
            kind, present = type(optimizer).__name__, _options_of(optimizer)
            earlier_kind, earlier = self.recorded[label]
            if kind != earlier_kind:
                self._warn(
                    f"the script has changed {earlier_kind} to {kind}, which gets the options and the state of "
                    f"{earlier_kind} from the checkpoint: change it back, or start again in another directory"
                )
            if kind in _WITH_OWN_RATE and "lr" in set_anew and {"base_lrs", "max_lr"}.isdisjoint(set_anew):
                self._warn(
                    f"{kind} will replace the rates that the script has set: {_remedy(optimizer.optimizer, ['lr'])}"
                )
            edited = [key for key in given if given[key] != earlier.get(key, given[key]) and key not in set_anew]
            in_use = _options_of(optimizer, rate="lr")
            ignored = [key for key in edited if in_use.get(key) != given[key] != loaded.get(key) == present.get(key)]
            if ignored:
                self._warn(
                    f"the script has changed {listed(ignored)} of {kind}, but the values of the checkpoint stay: "
                    f"{_remedy(optimizer, ignored)}, or start again in another directory"
                )
            self.recorded[label] = kind, given | {key: earlier[key] for key in ignored}  # the next resume says it too

    def _warn(self, text: str) -> None:
        self._note(warning("resume-ignores-edit", text))


def _remedy(optimizer: Any, options: Collection[str]) -> str:
    if _is_scheduler(optimizer):
        return "set the new ones, and what it derives from them, as its attributes at the top of the inner loop"
    if "lr" in options and any("initial_lr" in group for group in getattr(optimizer, "param_groups", ())):
        return (  # not in the set-up, after which the schedulers in a SequentialLR are loaded again
            "set the new ones in its param_groups at the top of the inner loop (a scheduler returns to its own rate, "
            "so multiply lr by new / initial_lr, then set initial_lr and the base_lrs of each scheduler to new)"
        )
    return "set the new ones in its param_groups after run.track()"


def _options_of(optimizer: Any, rate: str = "initial_lr") -> _Options:
    """`rate`: the entry that stands for "lr". By default it is the one that schedulers do not change."""
    options: _Options = {}
    for group in getattr(optimizer, "param_groups", None) or _arguments_of(optimizer) or [vars(optimizer)]:
        for key, value in group.items():
            if key == "lr":
                value = group.get(rate, value)
            if is_scalar_tensor(value):
                value = value.item()
            if is_option(value) and key != "initial_lr":
                options.setdefault(key, []).append(shown([*value] if isinstance(value, tuple) else value))
    return options


def _is_scheduler(thing: Any) -> bool:
    names = getattr(thing, "__dict__", {})
    return "optimizer" in names and bool(names.keys() & {"last_epoch", "_schedulers", "base_values"})  # timm's


def _arguments_of(thing: Any) -> list[dict[str, Any]]:
    """Those of a scheduler, and of the schedulers in it. Its other attributes are state."""
    if not _is_scheduler(thing):
        return []
    names = signature_of(type(thing).__init__).parameters.keys() - {"last_epoch"}
    own = {name.lstrip("_"): value for name, value in vars(thing).items() if name.lstrip("_") in names}
    own |= {name: value for name, value in vars(thing).items() if name in _DERIVED}
    if type(thing).__name__ == "OneCycleLR" and (phases := vars(thing).get("_schedule_phases")):
        own |= {"pct_start": (phases[0]["end_step"] + 1) / thing.total_steps, "three_phase": len(phases) == 3}
    return [own, *(arguments for inner in vars(thing).get("_schedulers", ()) for arguments in _arguments_of(inner))]
