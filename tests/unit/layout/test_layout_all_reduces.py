"""The table of all-reduce algorithms is complete, and each is priced by its own schedule."""

from __future__ import annotations

from importlib import import_module
from inspect import getmembers, isfunction, signature
from pkgutil import iter_modules

import pytest

from hpctrain.collectives import all_reduce
from hpctrain.costs.strategy_of import strategy_of
from hpctrain.job.load import load_job
from hpctrain.layout.all_reduces import ALL_REDUCE_FACTS


def test_every_algorithm_is_in_the_table() -> None:
    defined = set()
    for file in iter_modules(all_reduce.__path__):
        module = import_module(f"{all_reduce.__name__}.{file.name}")
        for name, function in getmembers(module, isfunction):
            found = signature(function)
            is_algorithm = [*found.parameters][1:] == ["buffer", "op"] and found.return_annotation == "None"
            is_algorithm = is_algorithm and next(iter(found.parameters)) in ("comm", "nodes")
            if is_algorithm and function.__module__ == module.__name__ and not name.startswith("_"):
                defined.add(f"{file.name}:{name}")
    assert "ring:ring" in defined
    assert defined <= {facts.function for facts in ALL_REDUCE_FACTS.values()}, "add it to layout/all_reduces.py"


@pytest.mark.parametrize("name", ALL_REDUCE_FACTS)
def test_a_job_is_priced_by_the_schedule_of_its_algorithm(name: str) -> None:
    job = load_job(None, ["parallel.gradient_sync=replicated", f"comm.algorithm={name}"])
    priced_as = strategy_of(job, "replicated", several_nodes=True).algorithm
    assert priced_as == (name if ALL_REDUCE_FACTS[name].by_messages else "hierarchical")
