"""The meshes of the matrix: the arguments of `distribute`, and the number of ranks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, get_args

from hpctrain.job.settings import Parallel


@dataclass(frozen=True, eq=False)
class Mesh:
    """With `has_one_cell`, a habit only runs at the tiny width on two nodes."""

    name: str
    ranks: int
    settings: dict[str, Any]
    has_one_cell: bool = False

    def has(self, *axes: str) -> bool:
        """Whether it has any of these axes."""
        return any(axis in self.settings for axis in axes)


def _values(setting: str) -> tuple[str, ...]:
    return get_args(Parallel.model_fields[setting].annotation)


def _shard(what: str) -> dict[str, Any]:
    return {"shard": what, "read_gradients": what == "optimizer"}


_TENSOR = {"tensor": 2, "order": ["tensor"]}  # the order allows it between nodes
_STAGES = {"pipeline": 2, "micro_batches": 2}
_DOMAIN = {"domain": 2}

MESHES = {
    mesh.name: mesh
    for mesh in (
        Mesh("data", 2, {}),
        Mesh("replicated", 2, {"gradient_sync": "replicated"}),
        *(Mesh(f"shard_{what}", 2, _shard(what)) for what in _values("shard") if what != "none"),
        Mesh("tensor", 2, _TENSOR),
        Mesh("domain", 2, _DOMAIN),
        *(Mesh(schedule, 2, {**_STAGES, "schedule": schedule}) for schedule in _values("schedule")),
        Mesh("data+tensor", 4, _TENSOR),
        Mesh("data+domain", 4, _DOMAIN),
        Mesh("data+1f1b", 4, _STAGES),
        Mesh("shard_parameters+tensor", 4, _shard("parameters") | _TENSOR),
        Mesh("shard_parameters+domain", 4, _shard("parameters") | _DOMAIN),
        Mesh("shard_parameters+1f1b", 4, _shard("parameters") | _STAGES),
        Mesh("tensor+domain", 4, _TENSOR | _DOMAIN),
        Mesh("tensor+zero_bubble", 4, _TENSOR | _STAGES | {"schedule": "zero_bubble"}),
        Mesh("domain+1f1b", 4, _DOMAIN | _STAGES),
        Mesh("four_stages", 4, {"pipeline": 4, "micro_batches": 4}, has_one_cell=True),
    )
}


def everywhere(mesh: Mesh) -> bool:
    return True


def nowhere(mesh: Mesh) -> bool:
    return False


def with_calls(mesh: Mesh) -> bool:
    """Where a loop can call `model(x)` and `backward()` itself."""
    return not mesh.has("pipeline", "domain")


def without_domain(mesh: Mesh) -> bool:
    return not mesh.has("domain")
