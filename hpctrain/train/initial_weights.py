"""`training.initial_weights`: a new run starts from the weights of another run, of a checkpoint, or of a file."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpctrain.arrays.library import OnHost
from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import shell_line
from hpctrain.checkpoint import manifest, reader
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.tensor_file import WeightFile
from hpctrain.checkpoint.weights import describe_choice, describe_weights, weight_arrays
from hpctrain.collectives.group import Group
from hpctrain.data.preparation_file import from_state
from hpctrain.data.sources.names import not_among, shown
from hpctrain.errors import CheckpointError, ModelError, SettingsError
from hpctrain.job.settings import Training
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.shards import Slices
from hpctrain.parallel.partial_state import names_of_weights
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.parallel.state import ArrayKind, WholeState
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import read_wrapped
from hpctrain.security.signing import verify_signature
from hpctrain.train.weights_origin import preparation_of, pretrained_of

_PICKLED = (".pt", ".pth", ".bin", ".ckpt", ".pkl")
_CONVERT = (
    'import sys, torch, safetensors.torch as s; weights = torch.load(sys.argv[1], map_location="cpu", '
    "weights_only=True); s.save_file({k: v.contiguous().clone() for k, v in weights.items()}, sys.argv[2])"
)
_MOST_SHOWN = 8  # names of each kind in a message


@dataclass(frozen=True)
class ChangedNames:
    """Inputs or classes that could not be matched by name.

    Attributes:
        what: "inputs" or "classes".
        before, now: the names in the run of the weights, and in this job.
        width, axis: the layer that depends on the names has a weight of this length on this axis.
    """

    what: str
    before: Sequence[str]
    now: Sequence[str]
    width: int
    axis: int

    def __str__(self) -> str:
        text = f"the {self.what} were {shown(self.before)}, and are {shown(self.now)}"
        unknown = not_among(self.now, self.before)
        return f"{text} (unknown to the weights: {shown(unknown)})" if unknown else text

    def check(self, new_shapes: Sequence[tuple[int, ...]]) -> None:
        """Raise SettingsError if a known name would get the weights of another. `new_shapes`: of the new weights."""
        if any(len(shape) > 1 and shape[self.axis] == self.width for shape in new_shapes):
            return
        known = {*self.before}
        for before, now in zip(self.before, self.now, strict=False):
            if now != before and now in known:
                raise SettingsError(
                    f'training.initial_weights: {self}, so "{now}" would get the weights of "{before}". Use the same '
                    f"{self.what}, or name their layer in training.new_weights; to match by position, start from a "
                    "file of `hpctrain checkpoint export`"
                )


def changed_names(checkpoint: Checkpoint, state: Mapping[str, Any]) -> list[ChangedNames]:
    """Compare the checkpoint of the initial weights with `state`, which is that of this job's checkpoints."""
    changes = []
    if "pretrained" in state:
        classes = state["pretrained"].get("classes", [])
        changes.append(ChangedNames("classes", pretrained_of(checkpoint).get("classes", []), classes, len(classes), 0))
    elif "preparation" in state and (before := preparation_of(checkpoint)):
        now = from_state(state["preparation"], "this job")
        inputs_before, inputs = before["features"].tolist(), now["features"].tolist()
        if not inputs_before and not inputs:  # arrays are joined in the order of data.features, or else sorted
            inputs_before = checkpoint.state.get("features") or sorted(state.get("features", []))
            inputs = state.get("features") or sorted(inputs_before)
        changes.append(ChangedNames("inputs", inputs_before, inputs, int(now["shape"].prod()), 1))
        classes = [*map(str, now["classes"])]
        changes.append(ChangedNames("classes", [*map(str, before["classes"])], classes, len(classes), 0))
    return [change for change in changes if change.before and change.now and change.before != change.now]


class _Given(NamedTuple):
    shape: tuple[int, ...]
    read: Callable[[Slices | None], np.ndarray]
    array: str = ""  # its name in a checkpoint


class _Converted:
    """Implements `StateSource`: the given arrays with the dtypes of the model."""

    def __init__(self, given: Mapping[str, _Given], expected: Mapping[str, ArrayKind]) -> None:
        self._given = given
        self.arrays = {f"model/{name}": kind for name, kind in expected.items()}

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        return self._given[name.removeprefix("model/")].read(slices).astype(self.arrays[name].dtype, copy=False)


def load_weights(model: Any, path: str | Path, *, new_weights: Sequence[str] = ()) -> None:
    """Load saved weights into a distributed model, for example to fine-tune it. Every rank must call it.

    Each rank reads only its own part, so no rank needs memory for the whole model. Call it before `Run.track`, so that
    the checkpoint of a resumed run replaces these weights.

    Args:
        model: a model that `distribute` has returned.
        path: a safetensors file, a run directory, or one of its checkpoints.
        new_weights: patterns for the names of weights that are not loaded and keep their values, such as "head.*".

    Raises:
        SettingsError: on all ranks, if the weights cannot be read or do not fit the model.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, shard="parameters")
        # The last layer, "2", keeps its new weights.
        hpctrain.load_weights(model, "model.safetensors", new_weights=["2.*"])
    """
    patterns = [new_weights] if isinstance(new_weights, str) else new_weights
    _load(Path(path), patterns, synchronizer_of(model, "load_weights()"), model, ("load_weights()", "new_weights"), {})


def load_initial_weights(settings: Training, synchronizer: Synchronizer, module: Any, state: Mapping[str, Any]) -> str:
    """`load_weights` for a job whose checkpoints have this `state`; returns a note."""
    world, path = synchronizer.plan.world, Path(settings.initial_weights)
    if key := settings.initial_weights_key:
        world.rank_group.each(lambda: None if world.rank else verify_signature(path, key))
    labels = "training.initial_weights", "training.new_weights"
    return _load(path, settings.new_weights, synchronizer, module, labels, state)


def _load(
    path: Path,
    patterns: Sequence[str],
    synchronizer: Synchronizer,
    module: Any,
    labels: tuple[str, str],
    state: Mapping[str, Any],
) -> str:
    """`labels`: what messages call the path and the patterns."""
    world = synchronizer.plan.world
    ranks = world.rank_group
    try:
        given, description, checkpoint = _open(path, world, ranks)
        if checkpoint and checkpoint.base:
            checkpoint.base.find(ranks, state.get("pretrained", {}).get("name", ""))
        changes = ranks.once(lambda: changed_names(checkpoint, state) if checkpoint else [])
    except (CheckpointError, ModelError) as error:
        raise SettingsError(f"{labels[0]}: {error}") from None
    with synchronizer.state.full_state() as segments:
        own = {one.name.removeprefix("model/"): one for one in segments if one.kind == "model"}
        kinds = {name: ArrayKind(one.global_shape, OnHost(one.values).dtype.name) for name, one in own.items()}
        expected = {name: kind for of_rank in ranks.gather(kinds) for name, kind in of_rank.items()}
        is_new = partial(_matches, patterns=patterns)
        fresh = WholeState(world, [one for name, one in own.items() if is_new(name)])
    tied = [names for of_rank in ranks.gather([*names_of_weights(module).values()]) for names in of_rank]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in (*expected, *given)):
            raise SettingsError(f'{labels[1]}: "{pattern}" fits no weight; there are {_some([*expected])}')
    given = {name: array for name, array in given.items() if not is_new(name)}
    for names in tied:  # a file may have them under one name
        if found := next((given[name] for name in names if name in given), None):
            given = {name: array for name, array in given.items() if name not in names}
            given |= {name: found for name in names if name in expected}
    new = [name for name in expected if is_new(name) and name not in given]
    given |= {name: _Given(expected[name].shape, partial(fresh.read, f"model/{name}")) for name in new}
    _check_fit(path, given, expected, labels, changes)
    for change in changes:
        change.check([expected[name].shape for name in new])
        description += f"; {change}"

    def prefetch(boxes: Iterable[tuple[str, Slices]]) -> None:
        if checkpoint:
            checkpoint.prefetch((given[name.removeprefix("model/")].array, box) for name, box in boxes)

    synchronizer.state.load_full_state(_Converted(given, expected), prefetch)
    if checkpoint:
        checkpoint.release()
    return f"starts from {description}" + f"; new: {_some(new)}" * bool(new)


def _matches(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _open(path: Path, world: Group, ranks: RankGroup) -> tuple[dict[str, _Given], str, reader.Checkpoint | None]:
    """The arrays by the names of `state_dict()`, what they are, and their checkpoint."""
    kind = ranks.collect(lambda: _kind_of(path))[0]
    if kind == "file":
        file = ranks.each(lambda: WeightFile(path))
        return {name: _Given(shape, partial(file.read, name)) for name, shape in file.shapes.items()}, str(path), None
    folder = path.parent if kind == "checkpoint" else RunDir(path).checkpoints
    key = ranks.collect(lambda: None if world.rank else read_wrapped(folder, Keyring.current().source))[0]
    found: Checkpoint | None
    problems: list[str] = []
    if kind == "checkpoint":
        found = reader.read(path, world.comm, key, world.node_comm, only_weights=True)
    else:
        found, problems = reader.newest(RunDir(path, key).storage, world.comm, world.node_comm, only_weights=True)
    if found is None:
        raise CheckpointError(
            "; ".join(problems) or f"{path} has no checkpoint; of a folder, name its .safetensors file"
        )
    arrays = weight_arrays(found)
    given = {
        name: _Given(found.arrays[array].shape, partial(found.read, array), array) for name, array in arrays.items()
    }
    description = [f"{describe_weights(found)} of {path}", describe_choice(found), *problems, *found.notes]
    return given, "; ".join(filter(None, description)), found


def _kind_of(path: Path) -> str:
    if not afresh(path).exists():
        raise CheckpointError(f"there is no file or folder {path} (in {Path.cwd()})")
    if path.is_dir():
        return "checkpoint" if (path / manifest.NAME).exists() else "run"
    if path.suffix in _PICKLED:
        command = shell_line(["python", "-c", _CONVERT, str(path), str(path.with_suffix(".safetensors"))])
        raise CheckpointError(
            f"{path} is a pickle, which hpctrain does not read. If you trust it, convert it: {command}"
        )
    return "file"


def _check_fit(
    path: Path,
    given: Mapping[str, _Given],
    expected: Mapping[str, ArrayKind],
    labels: tuple[str, str],
    changes: Sequence[ChangedNames],
) -> None:
    problems = {
        "missing there": [name for name in expected if name not in given],
        "not in the model": [name for name in given if name not in expected],
        "other shapes": [
            f"{name} ({[*given[name].shape]} there, {[*kind.shape]} here)"
            for name, kind in expected.items()
            if name in given and given[name].shape != kind.shape
        ],
    }
    if listed := "; ".join(f"{problem}: {_some(names)}" for problem, names in problems.items() if names):
        listed = "; ".join([*map(str, changes), listed])
        if problems["missing there"] and (advice := _advice_for_one_of_several(path)):
            raise SettingsError(f"{labels[0]}: {path} does not fit the model; {listed}. {advice}")
        if any(".lora_" in name for names in problems.values() for name in names):
            listed += (
                ". To keep what a run with other adapters has learned, export it with --format pretrained, and give "
                "that folder as model.pretrained"
            )
        layers = dict.fromkeys(
            name.split()[0].rpartition(".")[0] or name for names in problems.values() for name in names
        )
        patterns = ", ".join(
            f'"{layer}{".*" * (layer not in (*given, *expected))}"' for layer in [*layers][:_MOST_SHOWN]
        )
        raise SettingsError(
            f"{labels[0]}: {path} does not fit the model; {listed}. To leave these out and start them "
            f"from random values, as for a new head, set {labels[1]} = [{patterns}]"
        )


def _advice_for_one_of_several(path: Path) -> str:
    """Empty unless this file holds only a part of the weights in its folder."""
    if path.is_file() and (path.parent / manifest.NAME).exists():
        return f"It is one of the files of a checkpoint: name its folder, {path.parent}"
    if re.search(r"-\d+-of-\d+\.safetensors$", path.name):
        return f"It is one of several files: merge them, or give their folder, {path.parent}, as model.pretrained"
    return ""


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:_MOST_SHOWN]) + f" and {len(names) - _MOST_SHOWN:,} more" * (len(names) > _MOST_SHOWN)
