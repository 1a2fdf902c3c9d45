"""Records the operations on large torch tensors, so that their values can be computed later.

Inside a `Recorder` torch's operators compute as usual, but large tensors have no memory: they are "meta" tensors. Their
values exist only briefly. The recorder keeps each operator that created or changed them, with the state of the random
generator that it used.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NoReturn
from zlib import crc32

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

SMALL_BYTES = 64 * 1024  # tensors up to this size are ordinary ones
# size of the last used large tensors that stay in memory, because most are used again soon
_RECENT_BYTES = 16 * 1024 * 1024
_MOST_BYTES = 64 * 1024 * 1024  # maximum size of values from elsewhere, such as a file, that must be kept
RECORDER = "_recorder"  # attribute of a parameter without memory: the recorder that computes its values

_FILLS = {"zero_", "fill_", "copy_", "normal_", "uniform_", "random_", "exponential_", "log_normal_", "bernoulli_"}
_READ_MEMORY = {
    "__array__",
    "__dlpack__",
    "__reduce_ex__",
    "_typed_storage",
    "data_ptr",
    "numpy",
    "share_memory_",
    "storage",
    "tolist",
    "untyped_storage",
}


class NotFollowed(Exception):
    """An operation on a large tensor cannot be recorded."""


@dataclass(frozen=True)
class _Operation:
    """A call of one of torch's operators that has created or changed large tensors.

    Attributes:
        arguments: positional and named ones. Large tensors have no memory there.
        generator: the random generator that it uses, and its state before the call.
        makes: for each tensor that it returns, the key of its memory, or None.
        reads, changes: keys of memory.
        fills: those of `changes` that are completely overwritten.
    """

    function: Any
    arguments: tuple[tuple[Any, ...], Mapping[str, Any]]
    generator: tuple[torch.Generator, torch.Tensor] | None
    makes: list[int | None]
    reads: Set[int]
    changes: Set[int]
    fills: Set[int]

    def repeat(self, memory: dict[int, torch.UntypedStorage]) -> None:
        """Repeat it with the values in `memory`, by key; new tensors are added there."""
        args, kwargs = each_tensor(self.arguments, lambda its: _with_memory(its, memory))
        if self.generator is None:
            result = self.function(*args, **kwargs)
        else:
            generator, state = self.generator
            now = generator.get_state()
            generator.set_state(state)
            result = self.function(*args, **kwargs)
            generator.set_state(now)
        for key, its in zip(self.makes, tensors_in(result), strict=True):
            if key is not None:
                memory[key] = its.untyped_storage()


def _key(tensor: torch.Tensor) -> int:
    """The key of a tensor's memory."""
    return int(tensor.untyped_storage()._cdata)


def _storage(num_bytes: int, device: str = "cpu") -> torch.UntypedStorage:
    return torch.empty(num_bytes, dtype=torch.uint8, device=device).untyped_storage()


def _with_memory(tensor: torch.Tensor, memory: dict[int, torch.UntypedStorage]) -> torch.Tensor:
    """The same tensor with memory; uninitialised if `memory` has no values."""
    if not tensor.is_meta:
        return tensor
    storage = tensor.untyped_storage()
    if storage._cdata not in memory:
        memory[storage._cdata] = _storage(storage.nbytes())
    its = torch.empty(0, dtype=tensor.dtype)
    return its.set_(memory[storage._cdata], tensor.storage_offset(), tensor.size(), tensor.stride())


class Recorder(internals.TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Context in which torch's operators compute as usual, but the large tensors they create are "meta" tensors
    without memory.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.failure: NotFollowed | None = None  # the function that creates the module may have caught it
        self._operations: list[_Operation] = []
        self._storages: dict[int, torch.UntypedStorage] = {}  # memory of large tensors, by key
        self._recent: dict[int, torch.UntypedStorage] = {}  # tensors in memory, the last used at the end
        self._kept_bytes = 0
        # For weights, by id: their position in large tensors, and the number of their changes.
        self._places: dict[int, tuple[torch.Tensor, int]] = {}
        self._generators: dict[torch.Generator, torch.Tensor] = {}  # initial states

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """With this attribute torch does not load its compiler, which takes seconds, to exclude this class from it."""
        return False

    def __torch_dispatch__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch for each operator, below autograd."""
        with internals.DisableTorchFunction():
            try:
                return self._call(function, args, kwargs or {})
            except NotFollowed as failure:
                self.failure = failure
                raise

    def _call(self, function: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        if function.is_view or torch.Tag.inplace_view in function.tags:
            return function(*args, **kwargs)
        if device := kwargs.get("device"):
            if device.type not in ("cpu", "meta"):  # the latter are created by C++ for operations on a large tensor
                raise NotFollowed(f"it puts tensors on {device}, instead of deferred_init(...).to(device)")
            kwargs = {**kwargs, "device": torch.device("cpu")}
        inputs = [*tensors_in([args, kwargs])]
        changed = [*_changed(function, args, kwargs)]
        changes = {_key(its) for its in changed if its.is_meta}
        reads = {_key(its) for its in inputs if its.is_meta and all(its is not other for other in changed)}
        fills = {_key(its) for its in changed if its.is_meta and _is_filled(function, its)} - reads
        reads |= changes - fills
        generator = None
        if torch.Tag.nondeterministic_seeded in function.tags:
            its = kwargs.get("generator") or torch.default_generator
            generator = its, its.get_state()
            self._generators.setdefault(*generator)
        arguments = each_tensor((args, dict(kwargs)), self._keep) if changes else None
        self._compute_forgotten(reads)

        given: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

        def with_memory(tensor: torch.Tensor) -> torch.Tensor:
            its = _with_memory(tensor, self._recent)
            given[id(its)] = its, tensor
            return its

        result = function(*each_tensor(args, with_memory), **each_tensor(dict(kwargs), with_memory))
        makes: list[int | None] = []

        def without_memory(its: torch.Tensor) -> torch.Tensor:
            makes.append(None)
            if id(its) in given:
                return given[id(its)][1]
            if its.untyped_storage().nbytes() <= SMALL_BYTES:
                return its
            if any(_key(its) == _key(other) for other, _ in given.values()):
                raise NotFollowed(f"{function} returns memory that it is given")
            storage = _storage(its.untyped_storage().nbytes(), "meta")
            makes[-1] = storage._cdata
            self._storages[storage._cdata] = storage
            self._recent[storage._cdata] = its.untyped_storage()
            return _of_storage(storage, its)

        returned = each_tensor(result, without_memory)
        made = {key for key in makes if key is not None}
        if changes or made:
            arguments = arguments or each_tensor((args, dict(kwargs)), self._keep)
            self._operations.append(
                _Operation(function, arguments, generator, makes, reads, changes | made, fills | made)
            )
        self._forget(reads | changes | made)
        return returned

    def _keep(self, tensor: torch.Tensor) -> torch.Tensor:
        """Save the current values for later."""
        if tensor.is_meta:
            return tensor.detach()
        self._kept_bytes += tensor.nbytes
        if self._kept_bytes > _MOST_BYTES:
            raise NotFollowed("it copies numbers into weights, for example from a file")
        return tensor.detach().clone()

    def _compute_forgotten(self, keys: Set[int]) -> None:
        """Compute values again that are no longer in memory."""
        if missing := keys - self._recent.keys():
            self._recent.update(self._compute(missing))

    def _forget(self, used: Set[int]) -> None:
        """Delete the values that were not used for the longest time."""
        for key in used:
            self._recent[key] = self._recent.pop(key)
        num_bytes = sum(its.nbytes() for its in self._recent.values())
        while num_bytes > _RECENT_BYTES and len(self._recent) > len(used):
            num_bytes -= self._recent.pop(next(iter(self._recent))).nbytes()

    @torch.no_grad()
    def _compute(self, keys: Set[int]) -> dict[int, torch.UntypedStorage]:
        """The current values of these tensors.

        The operations that they depend on are repeated; intermediate values are deleted after their last use.
        """
        needed, used = {*keys}, {*keys}
        # from the last to the first, each with the tensors that no later one uses
        operations: list[tuple[_Operation, Set[int]]] = []
        for its in reversed(self._operations):
            if not needed.isdisjoint(its.changes):
                operations.append((its, (its.reads | its.changes) - used))
                used |= its.reads | its.changes
                needed = (needed - its.fills) | its.reads
        memory: dict[int, torch.UntypedStorage] = {}
        for its, last_used in reversed(operations):
            its.repeat(memory)
            for key in last_used:
                del memory[key]
        return memory

    def give_memory(self, tensors: Sequence[torch.Tensor]) -> None:
        """Allocate large tensors. They stay the same Python objects, so optimizers and other modules see the change."""
        for its in tensors:
            self.check_unchanged(its)
        places = [self._places.pop(id(its), (its, 0))[0] for its in tensors]
        memory = self._compute({_key(its) for its in places})
        computed = [_with_memory(its, memory) for its in reversed(places)]
        memory.clear()  # so that no weight remains in both dtypes
        for its in tensors:
            exchange(its, computed.pop().to(its.dtype))
            its.__dict__.pop(RECORDER, None)

    def settle(self, module: torch.nn.Module) -> None:
        """Called when the module is complete. Its large weights are allocated later, all its other tensors now."""
        if self.failure:
            raise self.failure
        if any(isinstance(its, torch.jit.ScriptModule) for its in module.modules()):
            raise NotFollowed("it has a module of torch.jit")
        if any(its.grad is not None for its in module.parameters()):
            raise NotFollowed("it leaves gradients")
        self._recent.clear()
        recorded = {id(its) for operation in self._operations for its in tensors_in(operation.arguments)}
        gc.collect()
        large = [
            its
            for its in gc.get_objects()
            if issubclass(type(its), torch.Tensor) and its.is_meta and id(its) not in recorded
            if _key(its) in self._storages
        ]
        weights = {id(its) for its in module.parameters() if its.is_floating_point()}
        beside = {_key(its) for its in large if id(its) not in weights}
        self.give_memory([its for its in large if _key(its) in beside])
        for its in large:
            if its.is_meta:
                self._places[id(its)] = its.detach(), its._version
                setattr(its, RECORDER, self)

    def check_unchanged(self, tensor: torch.Tensor) -> None:
        """Raise ModelError if a weight without memory was changed after the module was created."""
        if tensor.is_meta and id(tensor) in self._places:
            place, version = self._places[id(tensor)]
            if _key(tensor) != _key(place) or tensor._version != version:
                raise ModelError(
                    "weights of the model were changed after hpctrain.deferred_init, but are not allocated yet: change "
                    "their dtype in the function that creates the model, and load weights after distribute()"
                )

    @cached_property
    def checksum(self) -> int:
        """A checksum of all inputs from which the weights are computed."""
        found = 0
        for operation in self._operations:
            states = [operation.generator[1]] if operation.generator else []
            for its in (*states, *tensors_in(operation.arguments)):
                if not its.is_meta:
                    found = crc32(its.contiguous().view(-1).view(torch.uint8).numpy().data, found)
        return found

    def restore_generators(self) -> None:
        """Restore the state of random generators, so that they return the same numbers again."""
        for generator, state in self._generators.items():
            generator.set_state(state)


def exchange(tensor: torch.Tensor, other: torch.Tensor) -> None:
    """Give `tensor` the values and memory of `other`, on any device, while it stays the same Python object."""
    internals.swap_tensor_impl(tensor, other.detach().requires_grad_(tensor.requires_grad))


def _changed(function: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Iterator[torch.Tensor]:
    """The arguments of an operator that it changes."""
    for number, argument in enumerate(function._schema.arguments):
        if argument.alias_info is not None and argument.alias_info.is_write:
            yield from tensors_in(args[number] if number < len(args) else kwargs.get(argument.name))


def _is_filled(function: Any, tensor: torch.Tensor) -> bool:
    """Whether this operator overwrites the whole memory of a tensor that it changes."""
    is_all = tensor.is_contiguous() and tensor.nbytes == tensor.untyped_storage().nbytes()
    return is_all and function._schema.name.removeprefix("aten::") in _FILLS


def _of_storage(storage: torch.UntypedStorage, like: torch.Tensor) -> torch.Tensor:
    """A tensor with the same position in `storage` as another one in its own storage."""
    its = torch.empty(0, dtype=like.dtype, device=storage.device)
    return its.set_(storage, like.storage_offset(), like.size(), like.stride())


class AsOnCPU(TorchFunctionMode):
    """Context in which a large tensor appears to be on the CPU."""

    def __init__(self, recorder: Recorder) -> None:
        super().__init__()
        self._recorder = recorder

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch for each of its functions and attributes."""
        kwargs = kwargs or {}
        name = getattr(function, "__name__", "")
        if name == "__get__":
            attribute = function.__self__
            if attribute is torch.Tensor.device and args[0].is_meta:
                return torch.device("cpu")
            if attribute in (torch.Tensor.is_meta, torch.Tensor.is_cpu) and args[0].is_meta:
                return attribute is torch.Tensor.is_cpu
        elif name in _READ_MEMORY and args[0].is_meta:
            self._fail(f"it calls {name}() of a large tensor")
        elif function is not torch.device and any(
            str(its) == "meta" for its in (*args, *kwargs.values()) if isinstance(its, (str, torch.device))
        ):
            self._fail('it makes tensors on the device "meta"')
        return function(*args, **kwargs)

    def _fail(self, reason: str) -> NoReturn:
        self._recorder.failure = NotFollowed(reason)
        raise self._recorder.failure
