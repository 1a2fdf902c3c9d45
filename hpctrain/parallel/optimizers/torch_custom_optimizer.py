"""What saving and loading must know about optimizers that wrap others, or have their own code for state dicts.

A wrapper may share its state, its list of groups, or single groups with the optimizer inside it, or show them as
properties. So this module replaces only entries of `vars(optimizer)`, and what was shared stays shared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer


def with_inner(optimizers: Iterable[Optimizer]) -> list[Optimizer]:
    """Return these optimizers, and then all that they have as attributes, also in lists and dicts."""
    family = [*optimizers]
    for optimizer in family:  # it grows
        for attribute in vars(optimizer).values():
            if isinstance(attribute, dict):
                values = [*attribute.values()]
            elif isinstance(attribute, list | tuple):
                values = [*attribute]
            else:
                values = [attribute]
            family.extend(value for value in values if isinstance(value, Optimizer) and value not in family)
    return family


def has_custom_state_dict(optimizer: Optimizer) -> bool:
    """Whether code of the user takes part in saving or loading it, as a method or as a hook."""
    for name in ("state_dict", "load_state_dict"):
        if getattr(getattr(optimizer, name), "__func__", None) is not getattr(Optimizer, name):
            return True
    for register in (
        optimizer.register_state_dict_pre_hook,
        optimizer.register_state_dict_post_hook,
        optimizer.register_load_state_dict_pre_hook,
        optimizer.register_load_state_dict_post_hook,
    ):
        with register(lambda *_: None) as handle:  # only a handle gives public access to the other hooks
            hooks = handle.hooks_dict_ref() or {}
        if not all(map(_is_of_hpctrain, hooks.values())):
            return True
    return False


def _is_of_hpctrain(hook: Any) -> bool:
    function = getattr(hook, "func", hook)  # of a partial
    return str(getattr(function, "__module__", "")).startswith("hpctrain.")


def load_in_place(optimizer: Optimizer, saved: Any) -> None:
    """Call its `load_state_dict`, and move the result into the dicts and lists that it had before.

    torch makes new ones, after which a scheduler of a wrapper would no longer reach the optimizer inside.
    """
    family = with_inner([optimizer])
    before = [(member.state, member.param_groups) for member in family]
    optimizer.load_state_dict(saved)
    for member, (state, groups) in zip(family, before, strict=True):
        pairs: list[tuple[Any, Any]] = [(state, member.state), *zip(groups, member.param_groups, strict=True)]
        for old, new in pairs:
            if new is not old:
                old.clear()
                old.update(new)
    for member, (state, groups) in zip(family, before, strict=True):
        for name, original in (("state", state), ("param_groups", groups)):
            if name in vars(member):
                vars(member)[name] = original


@contextmanager
def replacing(optimizers: Sequence[Optimizer], stand_ins: Mapping[int, Any]) -> Iterator[None]:
    """Context in which attributes are replaced by `stand_ins`, by their `id`. Afterwards all are as before."""
    before = [{**vars(optimizer)} for optimizer in optimizers]
    for optimizer, attributes in zip(optimizers, before, strict=True):
        vars(optimizer).update({name: stand_ins.get(id(value), value) for name, value in attributes.items()})
    try:
        yield
    finally:
        for optimizer, attributes in zip(optimizers, before, strict=True):
            vars(optimizer).clear()
            vars(optimizer).update(attributes)
