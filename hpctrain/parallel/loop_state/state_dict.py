"""`hpctrain.state_dict` and `hpctrain.load_state_dict`: the state of model and optimizers as one process holds it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError
from hpctrain.parallel.checks.raise_together import raise_together
from hpctrain.parallel.local_parts import with_all_stages
from hpctrain.parallel.loop_state.nn_state_dict import NnStateDict
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.registry import distributed_in, whole_copies
from hpctrain.parallel.trainable import one_or_more


class StateDict(Protocol):
    """A model and its optimizers, with the formats of their library. All ranks call each method."""

    def gather(self) -> tuple[Any, list[Any]]:
        """Copies of the whole state of the model, and of each optimizer."""

    def prepare(self, of_model: Any, of_optimizers: list[Any]) -> Mapping[str, int]:
        """Read such states, and change nothing yet. Returns a checksum of each array, by its name.

        Raises ModelError if they do not fit.
        """

    def load(self) -> None:
        """Continue with the states that `prepare` has read."""


def state_dict(model: Any, optimizer: Any = None) -> dict[str, Any]:
    """The state of a model and its optimizer as one process would hold it, on every rank.

        state = hpctrain.state_dict(model, optimizer)  # all ranks
        if world.rank == 0:
            torch.save(state, "last.pt")

    Returns `{"model": model.state_dict(), "optimizer": optimizer.state_dict()}` of the whole model, whatever mesh and
    strategy it has: `load_state_dict` takes it on any other, and so do a plain module and its optimizer. In mixed
    precision the weights are those in float32. If each rank has its own weights, they are the common ones (see
    `consensus`), with the optimizer state of rank 0. For a model of `hpctrain.nn`, "model" has a NumPy array for each
    parameter.

    The keys of a module from `torch.compile` begin with "_orig_mod.", as in torch. `load_state_dict` takes them with or
    without that. For a plain module's own `load_state_dict`, pass the module that was compiled.

    The tensors are copies in host memory, which later steps do not change. Each rank needs memory for them.

    Args:
        model: distributed or not; also a layer or a deep copy of a distributed model, or a module that contains one.
        optimizer: one; a list, for which "optimizer" is a list; or None, for a result without "optimizer".

    All ranks must call this, between two steps; also inside `consensus`. Raises ModelError for an optimizer that was
    not passed to `distribute`.
    """
    with (
        with_all_stages(model, one_or_more(optimizer)) as whole,
        whole_copies(whole, "calls hpctrain.state_dict() of a copy"),
    ):
        of_model, of_optimizers = _adapter(whole, optimizer, "state_dict")[0].gather()
    if optimizer is None:
        return {"model": of_model}
    return {"model": of_model, "optimizer": of_optimizers if isinstance(optimizer, list | tuple) else of_optimizers[0]}


def load_state_dict(model: Any, optimizer: Any, state: Mapping[str, Any]) -> None:
    """Continue with a state from `state_dict`, of any mesh, or with the `state_dict()` of a plain model and optimizer.

        hpctrain.load_state_dict(model, optimizer, torch.load("last.pt"))  # all ranks

    Call it before or after `distribute`. Each rank keeps only its part, and temporarily needs memory for one copy of
    the weights besides `state`, which is not changed. A strategy in which each rank has its own weights starts again
    from the loaded ones.

    Args:
        model: as in `state_dict`.
        optimizer: as in `state_dict`; with None only the model is loaded.
        state: has the keys "model" and "optimizer", and any others; the same on all ranks.

    All ranks must call this, between two steps. Raises ModelError, on all ranks and with nothing changed, if the state
    is of another model or optimizer, or differs between ranks.
    """
    with (
        with_all_stages(model, one_or_more(optimizer)) as whole,
        whole_copies(whole, "calls hpctrain.load_state_dict() of a copy"),
    ):
        adapter, world = _adapter(whole, optimizer, "load_state_dict")
        checksums = raise_together(world, lambda: adapter.prepare(*_entries(state, optimizer)))
        if world:
            _check_same(world, checksums)
        adapter.load()


def _adapter(model: Any, optimizer: Any, caller: str) -> tuple[StateDict, Group | None]:
    """Also returns the ranks of the model, if it is distributed. All of them."""
    if not hasattr(model, "named_parameters"):
        raise ModelError(
            f"hpctrain.{caller}() got a {type(model).__qualname__}: pass a torch module or a model of hpctrain.nn"
        )
    optimizers = [] if optimizer is None else [*one_or_more(optimizer)]
    for other in optimizers:
        if not hasattr(other, "param_groups" if is_torch(model) else "slots"):
            raise ModelError(
                f"hpctrain.{caller}() got a {type(other).__qualname__} as the optimizer: pass that of the model, a "
                "list of several, or None"
            )
    distributed = distributed_in(model)
    world = distributed[0][1].plan.world if distributed else None
    for _, synchronizer in distributed:
        synchronizer.meet(f"calls hpctrain.{caller}()")
    if world:
        _check_call(world, f"hpctrain.{caller}() with {len(optimizers)} optimizers")
    if not is_torch(model):
        return NnStateDict(model, optimizers, distributed), world
    from hpctrain.parallel.loop_state.torch_state_dict import TorchStateDict

    return TorchStateDict(model, optimizers, distributed), world


def _check_call(world: Group, call: str) -> None:
    calls = world.comm.gather_objects(call)
    if others := [rank for rank, other in enumerate(calls) if other != calls[0]]:
        raise ModelError(f"rank 0 calls {calls[0]}, but not {named(others)}: all ranks must make the same call")


def _entries(state: Any, optimizer: Any) -> tuple[Any, list[Any]]:
    """The state of the model, and that of each optimizer."""
    advice = 'pass the result of hpctrain.state_dict(model, optimizer), or {"model": ..., "optimizer": ...}'
    if not isinstance(state, Mapping):
        raise ModelError(f"the state to load is a {type(state).__qualname__}: on all ranks, {advice}")
    for key in ("model",) if optimizer is None else ("model", "optimizer"):
        if key not in state:
            found = ", ".join(map(repr, [*state][:3])) + ", ..." * (len(state) > 3)
            alone = "; to load only the model, pass None as the optimizer" if key == "optimizer" else ""
            raise ModelError(f'the state to load has no "{key}", but {found or "nothing"}: {advice}{alone}')
    of_optimizers = [] if optimizer is None else [*one_or_more(state["optimizer"])]
    if optimizer is not None and len(of_optimizers) != (number := len(one_or_more(optimizer))):
        raise ModelError(
            f"the state to load is of {len(of_optimizers)} optimizers, not of {number}: pass the same ones as to "
            "hpctrain.state_dict(), in the same order"
        )
    for entry in (state["model"], *of_optimizers):
        if not isinstance(entry, Mapping):
            raise ModelError(f"the state to load has a {type(entry).__qualname__} instead of a state_dict(): {advice}")
    return state["model"], of_optimizers


def _check_same(world: Group, checksums: Mapping[str, int]) -> None:
    """Ranks that load different files would each keep a part of another model."""
    everybody = world.comm.gather_objects(checksums)
    if others := [rank for rank, own in enumerate(everybody) if own != everybody[0]]:
        first, other = everybody[0], everybody[others[0]]
        name = next(name for name in (*first, *other) if first.get(name) != other.get(name))
        error = ModelError(
            f"the state to load has another {name} on {named(others)} than on rank 0: all ranks must load the same file"
        )
        error.is_everywhere = True
        raise error
