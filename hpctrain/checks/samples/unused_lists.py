"""Finds the lists of a data set whose order cannot reach a sample, such as `list(set(names))` that is only counted."""

from __future__ import annotations

import ast
from typing import Any

from hpctrain.base.own_modules import file_of, is_of_script
from hpctrain.checks.samples.sample_digest import SampleDigest
from hpctrain.run.following.source_loops import scope_and_loops_at
from hpctrain.torch_support.reachable import MOST_NEAR, is_dataset, reached_from


def without_unused_lists(digest: SampleDigest, dataset: Any) -> SampleDigest:
    """Return the digest without the lists of names or ids that the source of the data set assigns and never uses."""
    # `held_entries` gives these fields names such as "dataset/elements of 12".
    attributes = {field: field.rpartition("/")[2].rpartition(" of ")[0] for field in digest.held}
    unused = _unused_attributes(dataset)
    held = {field: numbers for field, numbers in digest.held.items() if attributes[field] not in unused}
    return digest._replace(held=held)


def _unused_attributes(dataset: Any) -> set[str]:
    datasets = filter(is_dataset, reached_from([dataset], most=MOST_NEAR))
    modules = {str(base.__module__) for kind in {*map(type, datasets)} for base in kind.__mro__}
    assigned, used = set[str](), set[str]()
    for module in filter(is_of_script, modules):
        source, _ = scope_and_loops_at(file_of(module), 0)
        without_order: set[ast.AST] = set()  # `ast.walk` yields a node before its children
        for node in ast.walk(source) if source else ():
            match node:
                case ast.Call(func=ast.Name(id="len" | "set" | "sorted"), args=[argument]):
                    without_order.add(argument)
                case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[container]):
                    without_order.add(container)
                case ast.Attribute(ctx=ast.Store()):
                    assigned.add(node.attr)
                case ast.Attribute() if node not in without_order:
                    used.add(node.attr)
                case ast.Constant(value=str(name)):  # as for `getattr`
                    used.add(name)
    return assigned - used
