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
from hpctrain.run.loader import RunLoader
from hpctrain.security.data_folder import EncryptedFolder
from hpctrain.train.fit import FitResult
from hpctrain.train.tasks.torch_trained_task import TrainedTask
from hpctrain.train.trained_model import TrainedModel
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
    "Runs": ["Run", "RunLoader", "stream_part"],
    "Tasks and jobs": [
        *("Task", "Callback", "FieldWindows", "fit", "FitResult", "load_job", "Job"),
        *("load_model", "TrainedModel", "TrainedTask"),
    ],
    "Distributing a model": [
        *("distribute", "consensus", "close", "gradient_norm", "uneven", "state_dict", "load_state_dict"),
        *("deferred_init", "load_weights", "forward_backward", "predict", "replica", "Plan"),
    ],
    "Divided layers": [
        *("column", "row", "split", "divided", "replicated", "classes", "cross_entropy", "check_placements"),
    ],
    "Private data": ["open_encrypted", "EncryptedFolder", "verify_signature"],
    "Ranks and collectives": ["init", "Group", "GroupRequest", "Op"],
}
LAYERS, OPTIMIZERS = "Layers for NumPy and CuPy", "Optimizers for NumPy and CuPy"
# Classes whose objects users get from the names above, and need not import.
RESULTS = (RunLoader, FitResult, TrainedModel, TrainedTask, EncryptedFolder, GroupRequest)
_OPERATIONS = "all_reduce", "reduce_scatter", "all_gather", "all_to_all", "broadcast", "send", "recv", "barrier"
# The other methods of these classes are internal. They have no underscore, because releases have offered them. A
# metaclass could hide them from help(), but it would conflict with that of a protocol in a user's subclass.
PUBLIC_METHODS = {
    hpctrain.Run: [
        *("loader", "track", "epochs", "steps", "mean", "sum", "gather", "step", "log", "save", "stop", "note", "warn"),
        *("is_catching_up", "name", "dir", "seed", "device"),
    ],
    hpctrain.Group: [
        *(name + form for form in ("", "_async") for name in _OPERATIONS),
        *("split", "create_group", "shared_array", "device", "own_gpu", "describe_path", "check_calls", "close"),
    ],
    hpctrain.Plan: ["build"],
    hpctrain.Job: [],
}
# The same for the subclasses of these.
INTERNAL_IN_HELP = {
    nn.Module: {"own_passes", "part", "key", "num_gates"},
    Optimizer: {"check_update", "set_updated_parameters", "move_state", "forget_views", "over", "alone"},
}


def sections() -> dict[str, dict[str, Any]]:
    """By the heading of each section, the functions and classes in it, by their headings. Without the errors."""
    public = {name: getattr(hpctrain, name) for name in hpctrain.__all__ if name != "__version__"}
    listed = {name for names in TOPICS.values() for name in names}
    if unlisted := public.keys() - listed - errors().keys():
        raise SystemExit(f"add {', '.join(sorted(unlisted))} to TOPICS in {__file__}")
    public.update({result.__name__: result for result in RESULTS})
    found = {topic: {name: public[name] for name in names} for topic, names in TOPICS.items()}
    found[LAYERS] = {f"nn.{name}": getattr(nn, name) for name in nn.__all__}
    found[OPTIMIZERS] = {f"optim.{name}": getattr(optim, name) for name in optim.__all__}
    return found


def errors() -> dict[str, Any]:
    """The public classes of errors, by name."""
    public = {name: getattr(hpctrain, name) for name in hpctrain.__all__}
    return {name: value for name, value in public.items() if isinstance(value, type) and issubclass(value, Exception)}


def members(value: Any) -> dict[str, Any]:
    """The methods and properties that the page shows for a class. Those of a base class stand only at the base."""
    if not isinstance(value, type):
        return {}
    if value in PUBLIC_METHODS:
        names = PUBLIC_METHODS[value]
    else:
        inherited = {name for base in value.__bases__ for name in dir(base)}
        in_help = set(dir(value)) - inherited  # the methods of an Enum are not among them
        in_help -= internal_in_help(value)
        names = [name for name in vars(value) if name in in_help and not name.startswith("_")]
    found = {name: getattr(value, name) for name in names}
    return {
        name: member
        for name, member in found.items()
        if inspect.isroutine(member) or isinstance(member, property | cached_property)
    }


def internal_in_help(cls: type) -> set[str]:
    return {name for base, names in INTERNAL_IN_HELP.items() if issubclass(cls, base) for name in names}


def called_function(name: str, value: Any) -> Callable[..., object] | None:
    """The function whose arguments a user passes to this entry; None if users do not call the entry."""
    if isinstance(value, type):
        is_layer_or_optimizer = name.startswith(("nn.", "optim.")) and value not in (nn.Module, nn.Parameter)
        return value.__init__ if is_layer_or_optimizer or value is hpctrain.Run else None
    return value if inspect.isfunction(value) or inspect.ismethod(value) else None


def api() -> Iterator[str]:
    yield "# Python API"
    yield "These are the names of `import hpctrain`. In Python, `help(hpctrain.Run)` shows the same text."
    yield "A test runs each example on 2 ranks, after this code:"
    yield f"```python\n{SET_UP}```"
    yield (
        f"An example of a method of `Run` stands inside `with {OPEN_RUN} as run:`, unless it opens a run itself. "
        "`Classifier` is the task in the example of [`Task`](#task). Files that an example reads, such as `job.toml`, "
        "stand for your own."
    )
    for heading, entries in sections().items():
        yield f"## {heading}"
        if package := {LAYERS: "nn", OPTIMIZERS: "optim"}.get(heading):
            yield f"The names of `from hpctrain import {package}`. See [NumPy and CuPy](../numpy.md)."
        for name, value in entries.items():
            yield from _entry("###", name, value)
            for key, member in members(value).items():
                yield from _entry("####", f"{value.__name__}.{key}", member)
    rows = ["| class | base | exit code | meaning |", "| --- | --- | --- | --- |"]
    for name, error in errors().items():
        meaning = text(error.__doc__.partition("\n\n")[0])
        rows.append(f"| `{name}` | `{error.__base__.__name__}` | {error.exit_code} | {meaning} |")
    yield from ("## Errors", "\n".join(rows))
    _, *attributes = _docstring(hpctrain.HpctrainError)
    yield from attributes


def _entry(level: str, name: str, value: Any) -> Iterator[str]:
    yield f"{level} {name}"
    if function := called_function(name, value):
        yield f"```python\n{_signature(name, function)}\n```"
    yield from _docstring(value)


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
