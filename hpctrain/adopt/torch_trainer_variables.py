"""The variables of a script that trains with a library, as the `ResumeCheck` compares them."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Mapping
from traceback import walk_stack
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.adopt.code_origin import is_of_library, names_of_library
from hpctrain.adopt.library_names import OF_ONE_PROCESS
from hpctrain.base.own_modules import is_of_script
from hpctrain.base.user_objects import package_of_class
from hpctrain.run.following.fingerprints import weights_in
from hpctrain.run.following.script_stack import variables_of

if TYPE_CHECKING:
    from hpctrain.checks.resume.resume_check import LoopVariables


def trainer_variables(model: torch.nn.Module, roots: Mapping[str, Any], saved: Iterable[Any]) -> LoopVariables:
    """Return the model, the `roots`, and the script's own variables. The adapter loads the `saved` objects itself."""
    from hpctrain.checks.resume.later_reads import variable_name
    from hpctrain.checks.resume.resume_check import LoopVariables

    variables = [*roots.items()]
    frames = [frame for frame, _ in walk_stack(None) if is_of_script(frame.f_globals.get("__name__", ""))]
    for frame in frames:
        if frame.f_code.co_name != "<module>":
            variables += [(variable_name(frame.f_code, name), value) for name, value in variables_of(frame).items()]
    for name in filter(is_of_script, [*sys.modules]):
        variables += [(f"{name}:{key}", value) for key, value in vars(sys.modules[name]).items() if key[:2] != "__"]

    # An object keeps its first name. Equal numbers may be one object too.
    values, met = {"model": model}, {id(model)}
    for name, value in variables:
        if id(value) not in met or type(value) in (type(None), bool, int, float, str):
            values.setdefault(name, value)
            met.add(id(value))
    restored = {id(thing) for thing in (*saved, *weights_in(model)) if thing is not None}
    return LoopVariables(values, {frame.f_globals["__name__"] for frame in frames}, (), restored, _left_out)


def _left_out(kind: type) -> Collection[str] | None:
    """Lightning and transformers keep their own state in order. torch's schedulers and data sets hold the script's."""
    if all(package_of_class(base) == "torch" for base in filter(is_of_library, kind.__mro__)):
        return OF_ONE_PROCESS
    if is_of_library(kind) and not issubclass(kind, torch.nn.Module):
        return None
    return {*names_of_library(kind), *OF_ONE_PROCESS}
