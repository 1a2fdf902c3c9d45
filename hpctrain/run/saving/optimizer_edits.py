"""`OptimizerEdits`: refuses a resume that would ignore an edited option, because it loads the checkpoint's options.

Schedulers change options too. So checkpoints record those that each optimizer had before it was first tracked.
The load itself cannot refuse, because a script may assign its new options afterwards.
A scheduler is treated as an optimizer, with the arguments that it keeps as its options.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.base.signatures import signature_of
from hpctrain.errors import SettingsError
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.set_up_edits import is_option, is_scalar_tensor, shown
from hpctrain.run.saving.tracked_model import tracked_model

_Options = dict[str, list[str]]  # the values of all groups, by the name of the option
# Attributes in which torch's schedulers keep an argument under another name.
_DERIVED = {"_anneal_func_type", "min_lrs", "max_lrs", "total_size", "step_ratio"}
_OF_DEVICE = ("fused", "foreach", "capturable")  # they choose how an update is computed, and not which
# These compute each rate anew, whereas StepLR and its kind go on from the optimizer's.
_WITH_OWN_RATE = {"LambdaLR", "OneCycleLR", "CyclicLR", "CosineAnnealingWarmRestarts", "SequentialLR"}


class _Resumed(NamedTuple):
    optimizer: Any
    given: _Options
    loaded: _Options
    follows_new_rate: bool  # of a scheduler: the rate had changed when it was tracked, probably by its constructor


class OptimizerEdits:
    """All ranks call each method.

    `is_set_anew`: whether the script's set-up has assigned an option of an object after its load.

    Attributes:
        recorded: for checkpoints, the class and the options of each optimizer, by its name and its number.
    """

    def __init__(self, run: RunState, is_set_anew: Callable[[Any, str], bool] = lambda *_: False) -> None:
        self._run = run
        self._is_set_anew = is_set_anew
        self.recorded: dict[str, tuple[str, _Options]] = {}
        self._known: WeakValueDictionary[int, Any] = WeakValueDictionary()  # by their ids
        self._resumed: dict[str, _Resumed] = {}
        self._unloaded: list[str] = []
        self._is_due = False  # ranks agree on this, even if they have different optimizers
        self._has_other_ranks = bool(run.checkpoint and run.checkpoint.state.get("world_size") != run.world.size)

    def before_load(self, objects: Mapping[str, Any], *, is_resumed: bool) -> None:
        """These objects are as the script has made them. `is_resumed`: whether they get the state of a checkpoint."""
        self._is_due |= is_resumed
        for name, thing in objects.items():
            model = tracked_model(thing)
            for number, optimizer in enumerate(model.optimizers if model else [thing]):
                is_optimizer = model or hasattr(thing, "param_groups") or is_scheduler(thing)
                if not (is_optimizer and hasattr(optimizer, "__weakref__")) or id(optimizer) in self._known:
                    continue
                self._known[id(optimizer)] = optimizer
                label, given = f"{name} {number}", _options_of(optimizer)
                if is_resumed and label in self.recorded:
                    self._resumed[label] = _Resumed(optimizer, given, given, self._has_new_rate(optimizer))
                    self._unloaded.append(label)
                else:
                    self._resumed.pop(label, None)
                    self.recorded[label] = type(optimizer).__name__, given

    def after_load(self) -> None:
        """The objects of `before_load` have the state of the checkpoint."""
        for label in self._resumed.keys() & self._unloaded:
            self._resumed[label] = self._resumed[label]._replace(loaded=_options_of(self._resumed[label].optimizer))
        self._unloaded.clear()

    def after_step(self) -> None:
        """Raise SettingsError if the first step has ignored an edit. For that step, a script may set options itself."""
        self._check(self._ignored_by_step)

    def without_step(self) -> None:
        """Raise SettingsError if the training is over, so that its weights would pass for the result of an edit."""
        self._check(self._ignored_by_end)

    def _check(self, problem_of: Callable[[str, _Resumed], str]) -> None:
        if not self._is_due:
            return
        resumed, self._resumed, self._is_due = self._resumed, {}, False
        problems = [problem for label in resumed if (problem := problem_of(label, resumed[label]))]
        problems = next(filter(None, self._run.world.rank_group.gather(problems)), [])
        # A script may compute its rate from the number of ranks.
        if problems and not (self._has_other_ranks or self._run.is_restart):
            error = SettingsError(problems[0])
            error.is_everywhere = True
            raise error
        for problem in problems:
            self._run.note(warning("resume-ignores-edit", problem))

    def _ignored_by_step(self, label: str, resumed: _Resumed) -> str:
        optimizer, given, loaded, follows_new_rate = resumed
        kind, present, in_use = type(optimizer).__name__, _options_of(optimizer), _options_of(optimizer, rate="lr")
        earlier_kind, earlier = self.recorded[label]
        if kind != earlier_kind:
            return (
                f"the script has changed {earlier_kind} to {kind}, which gets the options and the state of "
                f"{earlier_kind} from the checkpoint: change it back, or start again in another directory"
            )
        edited = [key for key in _edited(given, earlier) if not self._is_set_anew(optimizer, key)]
        ignored = [key for key in edited if in_use.get(key) != given[key] != loaded.get(key) == present.get(key)]
        # The next resume finds an ignored edit again, unless the number of ranks explains it.
        self.recorded[label] = kind, given if self._has_other_ranks else given | {key: earlier[key] for key in ignored}
        if ignored:
            remedy = "change it back" if self._run.is_adopted else _remedy(optimizer, ignored)
            return (
                f"the script has changed {listed(ignored)} of {kind}, but the values of the checkpoint stay: "
                f"{remedy}, or start again in another directory"
            )
        if self._has_new_rate(optimizer) and not follows_new_rate:
            has_new_base = self._is_set_anew(optimizer, "base_lrs") or self._is_set_anew(optimizer.optimizer, "max_lr")
            if not has_new_base:
                return f"{kind} will replace the rates that the script has set: {_remedy(optimizer.optimizer, ['lr'])}"
        return ""

    def _has_new_rate(self, scheduler: Any) -> bool:
        return type(scheduler).__name__ in _WITH_OWN_RATE and self._is_set_anew(scheduler.optimizer, "lr")

    def _ignored_by_end(self, label: str, resumed: _Resumed) -> str:
        optimizer, given, loaded, _ = resumed
        kind, (earlier_kind, earlier) = type(optimizer).__name__, self.recorded[label]
        edited = [key for key in _edited(given, earlier) if given[key] != loaded.get(key)]
        if kind == earlier_kind and not edited:
            return ""
        change = f"{listed(edited)} of {kind}" if kind == earlier_kind else f"{earlier_kind} to {kind}"
        return (
            f"the script has changed {change}, but the training in {self._run.dir} has no step left, and its weights "
            "are those of the earlier values: change it back, or start again in another directory"
        )


def _edited(given: _Options, earlier: _Options) -> list[str]:
    return [key for key in given if given[key] != earlier.get(key, given[key]) and key not in _OF_DEVICE]


def _remedy(optimizer: Any, options: Collection[str]) -> str:
    if is_scheduler(optimizer):
        return (
            "set the new ones, and what it derives from them, as its attributes at the top of the inner loop, and set "
            'the "lr" of the param_groups if the schedule has brought it to 0'
        )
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


def is_scheduler(thing: Any) -> bool:
    """Return whether it is a learning rate scheduler of torch or timm."""
    names = getattr(thing, "__dict__", {})
    return "optimizer" in names and bool(names.keys() & {"last_epoch", "_schedulers", "base_values"})


def _arguments_of(thing: Any) -> list[dict[str, Any]]:
    """Those of a scheduler, and of the schedulers in it. Its other attributes are state."""
    if not is_scheduler(thing):
        return []
    names = signature_of(type(thing).__init__).parameters.keys() - {"last_epoch"}
    own = {name.lstrip("_"): value for name, value in vars(thing).items() if name.lstrip("_") in names}
    own |= {name: value for name, value in vars(thing).items() if name in _DERIVED}
    if type(thing).__name__ == "OneCycleLR" and (phases := vars(thing).get("_schedule_phases")):
        own |= {"pct_start": (phases[0]["end_step"] + 1) / thing.total_steps, "three_phase": len(phases) == 3}
    return [own, *(arguments for inner in vars(thing).get("_schedulers", ()) for arguments in _arguments_of(inner))]
