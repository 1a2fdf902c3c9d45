"""Turns the content of a Lightning checkpoint, which is meant for pickle, into plain values and back.

Loading imports nothing, and makes no objects but enum members, namespaces, configurations and paths. Any other value
is taken from the resumed script, which has made it again; a dataclass then gets its saved fields. Tensors and
arrays are never copied.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Mapping
from copy import copy
from dataclasses import is_dataclass
from enum import Enum
from types import SimpleNamespace
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.run.saving.state_tree import encode

MISSING: Any = object()

_KIND = "hpctrain_kind"
_NAMESPACES = {"Namespace": Namespace, "SimpleNamespace": SimpleNamespace}


def pack(value: Any) -> Any:
    """Return it as the run can save it, for a save that follows at once."""
    if type(value) in (bool, int, float, str, type(None)):
        return value
    if is_dtensor(value):
        layout = [[*value.shape], [*value.device_mesh.shape]]
        placements = [*map(repr, value.placements)]
        return {_KIND: "shard", "content": value.detach().to_local(), "layout": layout, "placements": placements}
    if _is_dense(value):
        return value.detach()
    if isinstance(value, Enum):
        return {_KIND: "enum", "class": [type(value).__module__, type(value).__qualname__], "name": value.name}
    if (omegaconf := sys.modules.get("omegaconf")) and isinstance(value, omegaconf.Container):
        try:
            content = omegaconf.OmegaConf.to_container(value, resolve=True)
        except omegaconf.errors.OmegaConfBaseException:
            return {_KIND: "present"}
        return {_KIND: "config", "content": pack(content)}
    if isinstance(value, Mapping):
        if any(isinstance(key, Enum) or not is_plain(key) for key in value):
            return {_KIND: "pairs", "content": pack([*value.items()])}
        # A copy keeps a Counter's type, and the versions of layers in a state_dict.
        packed = copy(value) if type(value).__module__ == "collections" and isinstance(value, dict) else {}
        for key, item in value.items():
            packed[key] = pack(item)
        return packed
    if isinstance(value, list | tuple):
        items = [pack(item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    if isinstance(value, Namespace | SimpleNamespace) or (is_dataclass(type(value)) and hasattr(value, "__dict__")):
        return {_KIND: "fields", "class": type(value).__name__, "content": pack(vars(value))}
    if is_plain(value):
        return value
    return {_KIND: "present"}


def is_dtensor(value: Any) -> bool:
    """Return whether torch has spread it over a mesh of ranks."""
    return isinstance(value, torch.Tensor) and hasattr(value, "placements")


def _is_dense(value: Any) -> bool:
    if not isinstance(value, torch.Tensor) or hasattr(value, "local_shards"):  # a ShardedTensor
        return False
    return value.layout == torch.strided and not torch.nn.parameter.is_lazy(value)


def kinds_in(packed: Any) -> set[str]:
    """Return the kinds of objects in it, such as "shard". Without any, `unpack` needs no present state."""
    if isinstance(packed, dict):
        kinds = kinds_in([*packed.values()])
        return kinds | {packed[_KIND]} if _KIND in packed else kinds
    if isinstance(packed, list | tuple):
        return {kind for item in packed for kind in kinds_in(item)}
    return set()


def is_plain(value: Any) -> bool:
    """Return whether the run can save this value as it is."""
    if type(value) in (int, str):
        return True
    try:
        encode(value, "")
    except (ModelError, RuntimeError):  # the latter for sharded tensors
        return False
    return True


def unpack(packed: Any, present: Any = MISSING) -> Any:
    """Return what was packed. `present` is the same state of the resumed script, as far as it has one."""
    if isinstance(packed, list | tuple):
        counterparts = dict(enumerate(present)) if isinstance(present, list | tuple) else {}
        items = [unpack(item, counterparts.get(index, MISSING)) for index, item in enumerate(packed)]
        return present if any(item is MISSING for item in items) else type(packed)(items)
    if not isinstance(packed, dict):
        return packed
    if _KIND in packed:
        return _unpack_object(packed, present)
    values = copy(packed)
    for key, item in packed.items():
        values[key] = unpack(item, present.get(key, MISSING) if isinstance(present, Mapping) else MISSING)
        if values[key] is MISSING:
            del values[key]
    return values


def _unpack_object(packed: dict[str, Any], present: Any) -> Any:
    match packed[_KIND]:
        case "enum":
            module, qualified_name = packed["class"]
            kind: Any = sys.modules.get(module)
            for name in qualified_name.split("."):
                kind = getattr(kind, "__dict__", {}).get(name, type(present))
            return getattr(kind, "__members__", {}).get(packed["name"], present)
        case "config":
            content = unpack(packed["content"])
            omegaconf = sys.modules.get("omegaconf")
            # An interpolation from a file could call any resolver of the script.
            if omegaconf and content is not MISSING and "${" not in repr(content):
                return omegaconf.OmegaConf.create(content, flags={"allow_objects": True})
        case "pairs":
            pairs = unpack(packed["content"], [*present.items()] if isinstance(present, Mapping) else MISSING)
            if pairs is not MISSING:
                return dict(pairs)
        case "shard" if is_dtensor(present) and packed["layout"] == [[*present.shape], [*present.device_mesh.shape]]:
            return _unpack_shard(packed, present)
        case "fields":
            if type(present).__name__ == packed["class"]:
                filled = copy(present)
                vars(filled).update(unpack(packed["content"], vars(present)))
                return filled
            if packed["class"] in _NAMESPACES:
                return _NAMESPACES[packed["class"]](**unpack(packed["content"]))
    return present


def _unpack_shard(packed: dict[str, Any], present: Any) -> Any:
    from torch.distributed.tensor import DTensor, Partial, Replicate, Shard

    # A gradient need not be placed like its weights.
    known = [*present.placements, Replicate(), Partial("sum"), Partial("avg"), *map(Shard, range(present.ndim))]
    by_name = {repr(placement): placement for placement in known}
    placements = [by_name[name] for name in packed["placements"]]
    shard = DTensor.from_local(
        packed["content"], present.device_mesh, placements, shape=present.shape, stride=present.stride()
    )
    return shard.to(present.device)
