"""The page "Python API" of the reference, from the docstrings. scripts/make_reference.py writes it.

A docstring may have the sections `Args:`, `Attributes:`, `Returns:`, `Raises:` and `Example:`, each with indented
lines. tests/system/examples/test_api_examples.py runs every example.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

import hpctrain
from hpctrain import nn, optim
from hpctrain.collectives.calls import GroupRequest
from hpctrain.optim.optimizer import Optimizer
from scripts.markdown_text import text

# What an example may use without defining it.
SET_UP = """\
import hpctrain
import numpy as np
import torch

world = hpctrain.init()
torch.manual_seed(0)  # the same data on all ranks
model = torch.nn.Sequential(
    torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 2)
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loss_fn = torch.nn.CrossEntropyLoss()
features = torch.randn(64, 4)
dataset = torch.utils.data.TensorDataset(features, (features[:, 0] > 0).long())
x, y = dataset[:16]  # a batch
"""
OPEN_RUN = 'hpctrain.Run("example")'

TOPICS = {
    "Runs": ["Run", "stream_part"],
    "Tasks and jobs": ["Task", "Callback", "FieldWindows", "fit", "load_job", "Job", "load_model"],
    "Distributing a model": [
        *("distribute", "consensus", "close", "gradient_norm", "uneven", "state_dict", "load_state_dict"),
        *("deferred_init", "load_weights", "forward_backward", "predict", "replica", "Plan"),
    ],
    "Divided layers": [
        *("column", "row", "split", "divided", "replicated", "classes", "cross_entropy", "check_placements"),
    ],
    "Private data": ["open_encrypted", "verify_signature"],
    "Ranks and collectives": ["init", "Group", "GroupRequest", "Op"],
}
OPERATIONS = ("all_reduce", "reduce_scatter", "all_gather", "all_to_all", "broadcast", "send", "recv", "barrier")
# Their other methods are for the package itself.
METHODS = {
    "Run": [
        *("loader", "track", "epochs", "steps", "mean", "sum", "gather", "step", "log", "save", "stop", "note", "warn"),
        "is_catching_up",
        *("name", "dir", "seed", "device"),
    ],
    "Group": [
        *(name + form for form in ("", "_async") for name in OPERATIONS),
        *("split", "create_group", "shared_array", "device", "own_gpu", "describe_path", "check_calls", "close"),
    ],
    "GroupRequest": ["wait", "test"],
    "Module": [
        *("forward", "backward", "forward_pass", "backward_pass", "backward_input", "backward_weight"),
        *("named_parameters", "modules", "train", "eval", "skip_input_gradient"),
    ],
    "Parameter": ["zeros"],
    "Optimizer": ["step", "zero_grad", "state_dict", "load_state_dict"],
    "Op": [],
    "Job": [],
    "Plan": ["build"],
}


def api() -> Iterator[str]:
    yield "# Python API"
    yield 'The names of `import hpctrain`. "All ranks" means that every rank must make the call.'
    yield "A test runs each example on 2 ranks, after this code:"
    yield f"```python\n{SET_UP}```"
    yield (
        f"An example of a method of `Run` stands inside `with {OPEN_RUN} as run:`, unless it opens a run itself. "
        "`Classifier` is the task in the example of [`Task`](#task)."
    )
    public = {name: getattr(hpctrain, name) for name in hpctrain.__all__ if name != "__version__"}
    errors = [name for name, value in public.items() if isinstance(value, type) and issubclass(value, BaseException)]
    if unlisted := public.keys() - {*errors, *(name for names in TOPICS.values() for name in names)}:
        raise SystemExit(f"add {', '.join(sorted(unlisted))} to TOPICS in {__file__}")
    public["GroupRequest"] = GroupRequest  # users get its objects, and need not import it
    for topic, names in TOPICS.items():
        yield f"## {topic}"
        for name in names:
            yield from _entry("###", name, public[name])
            if isinstance(public[name], type):
                for key in METHODS.get(name, [key for key in vars(public[name]) if not key.startswith("_")]):
                    member = getattr(public[name], key)
                    if inspect.isroutine(member) or isinstance(member, property | cached_property):
                        yield from _entry("####", f"{name}.{key}", member)
    yield from _of_arrays()
    rows = ["| class | base | exit code | meaning |", "| --- | --- | --- | --- |"]
    for name in errors:
        error = public[name]
        meaning = text(error.__doc__.partition("\n\n")[0])
        rows.append(f"| `{name}` | `{error.__base__.__name__}` | {error.exit_code} | {meaning} |")
    yield from ("## Errors", "\n".join(rows))


def _of_arrays() -> Iterator[str]:
    """The names of `hpctrain.nn` and `hpctrain.optim`."""
    for package, heading in ((nn, "Layers for NumPy and CuPy"), (optim, "Optimizers for NumPy and CuPy")):
        prefix = package.__name__.removeprefix("hpctrain.")
        yield from (
            f"## {heading}",
            f"The names of `from hpctrain import {prefix}`. See [NumPy and CuPy](../numpy.md).",
        )
        public = {name: getattr(package, name) for name in package.__all__}
        if package is optim:
            public = {"Optimizer": Optimizer, **public}  # the base class, which has the methods of all
        for name, value in public.items():
            yield f"### {name}" if value is Optimizer else f"### {prefix}.{name}"
            function = value.__init__ if isinstance(value, type) else inspect.unwrap(value)
            if name not in ("Module", "Parameter", "Optimizer"):
                yield f"```python\n{_signature(f'{prefix}.{name}', function)}\n```"
            yield from _docstring(value)
            for key in METHODS.get(name, ()):
                yield from _entry("####", f"{name}.{key}", getattr(value, key))


def _entry(level: str, name: str, value: Any) -> Iterator[str]:
    yield f"{level} {name}"
    function = value.__init__ if name == "Run" else value
    if inspect.isfunction(function) or inspect.ismethod(function):
        yield f"```python\n{_signature(name, function)}\n```"
    yield from _docstring(value)
    if function is not value:
        yield from _docstring(function)


def _signature(name: str, function: Callable[..., object]) -> str:
    """From the source, which is the same in every version of Python."""
    definition: Any = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    for argument in ast.walk(definition.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    arguments = re.sub(r"^(self|cls)(, /)?(, )?", "", ast.unparse(definition.args))
    return textwrap.fill(f"{name}({arguments})", 80, subsequent_indent="    ", break_on_hyphens=False)


def _docstring(value: object) -> Iterator[str]:
    for block in _blocks(inspect.getdoc(value) or ""):
        head, _, rest = block.partition("\n")
        rest = textwrap.dedent(rest).strip("\n")
        if block.startswith("    "):
            yield f"```text\n{textwrap.dedent(block)}\n```"
        elif head == "Example:":
            yield from (head, f"```python\n{rest}\n```")
        elif head == "Returns:":
            yield f"Returns: {text(rest)}"
        elif head in ("Args:", "Attributes:", "Raises:"):
            items = (item.partition(": ") for item in re.split(r"\n(?=\S)", rest))
            yield "Arguments:" if head == "Args:" else head
            yield "\n".join(f"- `{names}`: {text(meaning)}" for names, _, meaning in items)
        elif block.startswith("- "):
            yield "\n".join(map(text, re.split(r"\n(?=- )", block)))
        else:
            yield text(block)


def _blocks(docstring: str) -> list[str]:
    """Split at empty lines, except those within an example."""
    blocks: list[str] = []
    for paragraph in filter(None, re.split(r"\n\n+", docstring)):
        if blocks and blocks[-1].startswith("Example:") and paragraph.startswith("    "):
            blocks[-1] += f"\n\n{paragraph}"
        else:
            blocks.append(paragraph)
    return blocks
