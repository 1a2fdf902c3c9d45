"""`hpctrain.state_dict` and `hpctrain.load_state_dict`: the state of model and optimizers as one process holds it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError
from hpctrain.parallel.checks.raise_together import raise_together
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
    """Return the complete state of a model and its optimizer on every rank, as one process would hold it.

    The state does not depend on the mesh or the strategy. `load_state_dict` loads it on any other mesh, and a plain
    module and its optimizer can load their entries too. The tensors are copies in host memory, which later steps do not
    change. Each rank needs memory for the whole state.

    In mixed precision, the state has the float32 weights. If each rank has its own weights, the state has the common
    weights (see `consensus`) and the optimizer state of rank 0.

    As in torch, the keys of a module from `torch.compile` begin with "_orig_mod.". `hpctrain.load_state_dict` takes
    keys with or without this prefix. To get keys that a plain module can load, pass the module that you have compiled,
    and not the result of `torch.compile`.

    All ranks must call this, between two steps. That also holds inside `consensus`.

    Args:
        model: a model, distributed or not. It may also be a layer or a deep copy of a distributed model, or a module
            that contains a distributed model.
        optimizer: an optimizer, a list of optimizers, or None.

    Returns:
        `{"model": model.state_dict(), "optimizer": optimizer.state_dict()}` of the whole model. For a list of
        optimizers, "optimizer" is a list, and for None it is missing. For a model of `hpctrain.nn`, "model" has a NumPy
        array for each parameter and buffer.

    Raises ModelError for an optimizer that was not passed to `distribute`.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, shard="parameters")
        state = hpctrain.state_dict(model, optimizer)  # all ranks
        assert state["model"]["0.weight"].shape == (8, 4)
        if world.rank == 0:
            torch.save(state, "last.pt")
    """
    with whole_copies(model, "calls hpctrain.state_dict() of a copy"):
        of_model, of_optimizers = _adapter(model, optimizer, "state_dict")[0].gather()
    if optimizer is None:
        return {"model": of_model}
    return {"model": of_model, "optimizer": of_optimizers if isinstance(optimizer, list | tuple) else of_optimizers[0]}


def load_state_dict(model: Any, optimizer: Any, state: Mapping[str, Any]) -> None:
    """Load a complete state into a model and its optimizer, on any mesh.

    Call it before or after `distribute`. Each rank keeps only its own part of the state. During the call, a rank needs
    memory for one more copy of the weights. A strategy in which each rank has its own weights starts again from the
    loaded weights.

    All ranks must call this, between two steps.

    Args:
        model: a model, distributed or not, as for `state_dict`.
        optimizer: an optimizer or a list of optimizers. With None, only the model is loaded.
        state: a dict with the keys "model" and "optimizer", the same on all ranks. It may come from
            `hpctrain.state_dict` on any mesh, or hold the `state_dict()` of a plain model and its optimizer. Other keys
            are ignored, and the dict is not changed.

    Raises ModelError on all ranks, and changes nothing, if the state belongs to another model or optimizer, or differs
    between ranks.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, shard="optimizer")
        state = hpctrain.state_dict(model, optimizer)  # or torch.load("last.pt")
        loss_fn(model(x), y).backward()
        optimizer.step()
        hpctrain.load_state_dict(model, optimizer, state)  # all ranks go back by one step
        assert torch.equal(model[0].weight, state["model"]["0.weight"])
    """
    with whole_copies(model, "calls hpctrain.load_state_dict() of a copy"):
        adapter, world = _adapter(model, optimizer, "load_state_dict")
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
