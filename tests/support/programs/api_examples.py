"""Runs the examples of the page "Python API" on all ranks: `python api_examples.py [NAME ...]`.

Each example gets a folder below the current one, and a module of its own. A name is a heading of the page, or a
pattern such as `Run.*`. The examples come from the docstrings, so the page need not be written first.
"""

from __future__ import annotations

import ast
import contextlib
import gc
import sys
import time
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from types import ModuleType

import hpctrain

world = hpctrain.init()  # before NumPy is imported, as in a script

from support.api_example_files import write_files_for  # noqa: E402

from hpctrain.parallel.registry import distributed_models  # noqa: E402
from scripts.api_page import OPEN_RUN, SET_UP, api  # noqa: E402


def examples() -> Iterator[tuple[str, str]]:
    """The heading and the code of each example."""
    heading = previous = ""
    for block in api():
        if block.startswith("###"):
            heading = block.lstrip("# ")
        if previous == "Example:":
            yield heading, block.removeprefix("```python\n").removesuffix("```")
        previous = block


def class_of_task_example() -> ast.Module:
    """The definition of `Classifier`, without the training that follows it."""
    statements = ast.parse(dict(examples())["Task"]).body
    return ast.Module([node for node in statements if isinstance(node, ast.ClassDef)], type_ignores=[])


def mark_methods(tree: ast.Module) -> set[str]:
    """Let each method remove its name from the set `not_called`. Returns the names."""
    names = set()
    for owner in (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)):
        for method in (node for node in owner.body if isinstance(node, ast.FunctionDef)):
            name = f"{owner.name}.{method.name}"
            names.add(name)
            method.body.insert(0, ast.parse(f"not_called.discard({name!r})").body[0])
    return names


def run_example(heading: str, code: str, classifier: ast.Module) -> None:
    """Run it in the current folder."""
    module = sys.modules["example"] = ModuleType("example")
    names = vars(module)
    exec(SET_UP, names)
    exec(compile(classifier, "<example of Task>", "exec"), names)
    tree = ast.parse(code)
    not_called = names["not_called"] = mark_methods(tree)
    with contextlib.ExitStack() as stack:
        if heading.startswith("Run.") and "hpctrain.Run(" not in code:
            names["run"] = stack.enter_context(eval(OPEN_RUN, names))
        exec(compile(tree, f"<example of {heading}>", "exec"), names)
    never_called = set.intersection(*world.comm.gather_objects(not_called))
    assert not never_called, f"the example of {heading} defines {never_called}, and nothing calls that"


def main(patterns: list[str]) -> None:
    gc.get_freeze_count = lambda: 0  # each `fit` asks twice, and Python would count all that `gc.freeze` has frozen
    classifier = class_of_task_example()
    for number, (heading, code) in enumerate(examples()):
        if patterns and not any(fnmatchcase(heading, pattern) for pattern in patterns):
            continue
        folder = Path(f"{number}-{heading}")
        folder.mkdir(exist_ok=True)
        started = time.monotonic()
        with contextlib.chdir(folder):
            world.rank_group.once(lambda code=code: write_files_for(code))
            run_example(heading, code, classifier)
        for model, _ in distributed_models():
            hpctrain.close(model)
        gc.freeze()  # else each later collection would search all of torch again
        if world.rank == 0:
            print(f"passed: {heading} ({time.monotonic() - started:.2f} s)", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
