"""The weights of a checkpoint that predictions and exports use: their moving average (EMA), if the run kept one."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from hpctrain.errors import CheckpointError, InputError

if TYPE_CHECKING:
    from hpctrain.checkpoint.reader import Checkpoint

EMA = "ema"
"""The kind of the arrays with the averages of trained weights; buffers and frozen weights have none."""

_LIGHTNING_FORMAT = 3  # the newest of the records whose layout `_of_last_fit` knows


class TreeTensor(NamedTuple):
    """A tensor of a model that is saved as a tree (`saving/state_tree.py`). With 16 bits, its array holds bytes."""

    array: str
    dtype: str
    shape: tuple[int, ...]


def weight_arrays(checkpoint: Checkpoint, *, ema: bool = True, tracked: str = "") -> dict[str, str]:
    """By each name in the model's `state_dict()`, the array to read. Without `ema`: the weights of the last step.

    `tracked`: the name of the model in `Run.track`, if there are several. Raises InputError if there is none.
    """
    if tensors := tree_tensors(checkpoint, tracked):
        prefix, arrays = "", {name: tensor.array for name, tensor in tensors.items()}
    else:
        prefix = _entries(checkpoint).get(tracked_name(checkpoint, tracked), {}).get("prefix", "")
        arrays = {name: f"{prefix}model/{name}" for name in checkpoint.names(f"{prefix}model")}
    averages = {name: f"{prefix}{EMA}/{name}" for name in checkpoint.names(prefix + EMA) if ema}
    if unknown := averages.keys() - arrays.keys():
        raise CheckpointError(f"{checkpoint.path} has an average of {min(unknown)}, but no such weights")
    return arrays | averages


def describe_weights(checkpoint: Checkpoint, *, ema: bool = True) -> str:
    """Those of `weight_arrays`, for messages."""
    which = "the moving average (EMA) of the weights" if ema and checkpoint.names(EMA) else "the weights"
    return f"{which} after step {checkpoint.step}"


def tracked_models(checkpoint: Checkpoint) -> list[str]:
    """The names of the tracked objects that are torch modules or distributed models."""
    return [name for name, entry in _entries(checkpoint).items() if "is_model" in entry or _pairs(checkpoint, name)]


def describe_choice(checkpoint: Checkpoint, asked: str = "") -> str:
    """Says which of several tracked models `weight_arrays` reads; empty if there is no choice."""
    models = [] if "trainer" in checkpoint.state else tracked_models(checkpoint)
    if len(models) < 2:
        return ""
    taken = tracked_name(checkpoint, asked)
    others = [name for name in models if name != taken]
    quoted = " and ".join(f'"{name}"' for name in others)
    return (
        f'these are the weights of the tracked model "{taken}". The checkpoint also has {quoted}, which '
        f"`hpctrain checkpoint export --name {others[0] if len(others) == 1 else 'NAME'}` writes"
    )


def tracked_name(checkpoint: Checkpoint, asked: str = "") -> str:
    """That of the model of a script or a task: `asked`, "model", or the only one. Empty for other jobs."""
    if not asked and not _entries(checkpoint) and checkpoint.names("model"):
        return ""
    models = tracked_models(checkpoint)
    name = asked or ("model" if len(models) != 1 else models[0])
    if name in models or (not asked and not models and checkpoint.names("model")):
        return name
    advice = f"choose one of {', '.join(models)}" if models else "pass the model to run.track()"
    if checkpoint.state.get("trainer") == "transformers":
        advice = "call trainer.save_model() after train(), and run the script again: a finished training is only loaded"
    raise InputError(f'{checkpoint.path} has no tracked model "{name}": {advice}')


def tree_prefix(checkpoint: Checkpoint, name: str) -> str:
    """Of the arrays of a tracked object; those of rank 0, if they differ between ranks."""
    return f"tracked{'-0000' * bool(_entries(checkpoint)[name].get('is_own'))}/{name}/"


def tree_tensors(checkpoint: Checkpoint, tracked: str = "") -> dict[str, TreeTensor]:
    """Those of a model that is not distributed, or whose state has more than arrays; else empty."""
    if checkpoint.state.get("trainer") == "Lightning" and not tracked:
        return _of_last_fit(checkpoint, "lightning_weights") | _of_last_fit(checkpoint, "lightning_buffers")
    name = tracked_name(checkpoint, tracked)
    entry = _entries(checkpoint).get(name)
    if entry is None or "layout" in entry:
        return {}
    return _tensors(_pairs(checkpoint, name), tree_prefix(checkpoint, name))


def _of_last_fit(checkpoint: Checkpoint, name: str) -> dict[str, TreeTensor]:
    """One part of the records that `adopt/lightning_records.py` tracks."""
    with _reading_tree(checkpoint, name) as tree:
        records = dict(_items(tree))
        if records["format"] not in range(1, _LIGHTNING_FORMAT + 1):
            raise InputError(
                f"Lightning's state in {checkpoint.path} has format {records['format']!r}, but this version of "
                f"hpctrain reads format {_LIGHTNING_FORMAT}: install a newer one"
            )
        fits = dict(_items(records["fits"]))
        return _tensors(_items(fits[max(fits)]), tree_prefix(checkpoint, name))


def _tensors(pairs: list[Any], prefix: str) -> dict[str, TreeTensor]:
    found = ((key, value["tensor"]) for key, value in pairs if _is(value, "tensor"))
    return {key: TreeTensor(prefix + array, dtype, tuple(shape)) for key, (dtype, shape, array, _) in found}


def _entries(checkpoint: Checkpoint) -> dict[str, Any]:
    return dict(checkpoint.state.get("tracked", {}).get("objects", {}))


def _is(tree: Any, kind: str) -> bool:
    return isinstance(tree, dict) and kind in tree


def _pairs(checkpoint: Checkpoint, name: str) -> list[Any]:
    """The items of the `state_dict()` of a tracked torch module; empty for other objects."""
    with _reading_tree(checkpoint, name) as tree:
        if "is_model" in _entries(checkpoint)[name]:  # beside its optimizers
            return _items(dict(_items(tree))["model"])
        return _items(tree) if _is(tree, "module") else []


def _items(mapping: Any) -> list[Any]:
    """The pairs of key and value of an encoded mapping, of whatever type."""
    return [*(mapping["module"][0] if "module" in mapping else next(iter(mapping.values())))]


@contextmanager
def _reading_tree(checkpoint: Checkpoint, name: str) -> Iterator[Any]:
    """The encoded state of a tracked object. Raises CheckpointError if the block finds another structure."""
    try:
        yield json.loads(checkpoint.read(tree_prefix(checkpoint, name) + "tree.json").tobytes())
    except (ValueError, LookupError, TypeError, AttributeError, StopIteration, RecursionError) as error:
        raise CheckpointError(f"the state of {name} is damaged: {type(error).__name__}: {error}") from None
