"""The map in hpctrain/README.md is complete, and the layers of the core import only downwards."""

from __future__ import annotations

from code_map import CORE_LAYERS, LAYERS, PACKAGE
from core_rules import CORE
from rules import BASE, MAY_IMPORT


def test_the_map_lists_each_folder_and_module_once() -> None:
    present = {path.relative_to(PACKAGE).parts[0].removesuffix(".py") for path in PACKAGE.rglob("*.py")}
    listed = [name for names in LAYERS.values() for name in names]
    assert sorted(listed) == sorted(present), "each needs one row in hpctrain/README.md"


def test_no_layer_of_the_core_may_import_a_higher_one() -> None:
    assert len(CORE_LAYERS) > 1
    allowed: set[str] = set()
    for layer in CORE_LAYERS:
        allowed |= set(layer)
        for name in layer:
            higher = (BASE | MAY_IMPORT.get(name, set())) & (CORE - allowed)
            assert not higher, f"{name} may import {sorted(higher)}, which hpctrain/README.md puts in a higher layer"
