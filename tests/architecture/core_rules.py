"""The core imports no optional feature: features implement its protocols, and a few files choose among them.

hpctrain/README.md says which folders form the core, and docs/architecture.md explains the protocols.
"""

from __future__ import annotations

from collections.abc import Iterator

from code_map import CORE_LAYERS
from codebase import Codebase, Module

CORE = {name for layer in CORE_LAYERS for name in layer}
CORE_FILES = {
    *("data", "data.batch", "data.order", "data.rows", "data.prefetch"),  # loops and jobs read in the same order
    *("costs", "costs.links", "costs.collectives"),  # `algorithm="auto"` compares these costs
    *("optim", "optim.options"),  # ranks compare the options of any optimizer
}
"""Files that the core needs from the folders of features. The rule holds for them too."""

EXCEPTIONS = {
    "parallel.distribute": ({"model_parallel"}, "chooses by the mesh"),
    "parallel.data.strategies": ({"sharding", "strategies"}, "chooses by the settings of the section `parallel`"),
    "parallel.adapters": ({"nn", "nn_adapter", "sharding"}, "chooses by the library and the layers of the model"),
    "run.start.choose_services": ({"services", "checks"}, "chooses by the settings of the run, and by its launcher"),
    "checkpoint.__main__": ({"inference", "pretrained", "services"}, "a command, which no other module imports"),
}
"""By file, the features that it may import, and why. It imports them only inside functions. Add no entry."""


def is_core(module: Module) -> bool:
    return module.subpackage in CORE or _short_name(module) in CORE_FILES


def features_chosen_by(module: Module) -> set[str]:
    features, _ = EXCEPTIONS.get(_short_name(module), (set(), ""))
    return features


def the_core_imports_no_feature(codebase: Codebase) -> Iterator[str]:
    """Not inside a function either, nor for type checkers: a maintainer of the core need not read any feature."""
    for module in filter(is_core, codebase.modules):
        allowed = features_chosen_by(module)
        at_the_top = [found for found in module.imports if not found.lazy]
        for found in module.imports_with_types:
            target = codebase.module_of(found.target)
            if target is None or is_core(target):
                continue
            if target.subpackage not in allowed:
                yield f"{module.name}:{found.line}: {target.name} is optional: let it implement a protocol of the core"
            elif found in at_the_top:
                yield f"{module.name}:{found.line}: import {target.name} inside the function that chooses it"


def checks_are_imported_only_when_used(codebase: Codebase) -> Iterator[str]:
    """With `run.checks=false`, a program loads nothing of that feature."""
    for module in codebase.modules:
        for found in module.imports:
            target = codebase.module_of(found.target)
            if target and target.subpackage == "checks" != module.subpackage and not found.lazy:
                yield f"{module.name}:{found.line}: import {target.name} inside a function, if run.checks is set"


def unused_exceptions(codebase: Codebase) -> Iterator[str]:
    """The list only shrinks: an exception goes with the last import that needs it."""
    for name, (allowed, _) in EXCEPTIONS.items():
        module = codebase.module_of(f"hpctrain.{name}")
        targets = (codebase.module_of(found.target) for found in module.imports)
        for feature in sorted(allowed - {target.subpackage for target in targets if target}):
            yield f"{name} does not import {feature}: delete this exception"


def _short_name(module: Module) -> str:
    return module.name.partition(".")[2]
