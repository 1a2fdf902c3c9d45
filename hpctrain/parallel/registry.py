"""The distributed models of this process: `consensus` finds them here, and other optimizers are refused."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet, finalize, ref

from hpctrain.errors import ModelError
from hpctrain.parallel.optimizers.replicas_only import with_wrapped
from hpctrain.parallel.trainable import one_or_more
from hpctrain.torch_support import patches

if TYPE_CHECKING:
    from hpctrain.parallel.division import WholeCopy
    from hpctrain.parallel.synchronizer import Synchronizer


@dataclass(frozen=True, eq=False)
class DistributedModel:
    """A distributed model.

    Attributes:
        synchronizer: exists as long as the model or one of its optimizers.
        names: of its parameters, by their `id`, with a reference to the parameter.
        optimizers: those passed to `distribute`, and those that they wrap.
    """

    synchronizer: ref[Synchronizer]
    names: dict[int, tuple[ref[Any], str]]
    optimizers: WeakSet[Any]

    def first_of(self, parameters: Iterable[Any]) -> str:
        """The name of the first parameter that belongs to the model; empty if none does."""
        for parameter in parameters:
            entry = self.names.get(id(parameter))
            if entry and entry[0]() is parameter:
                return entry[1]
        return ""


class _Held:
    """Keeps an object alive as long as the model that has it as an attribute.

    It is not copied or saved with the model.
    """

    def __init__(self, held: object) -> None:
        self._held = held

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return OrderedDict, ()  # torch.load accepts only a few classes


class _RegistryChanges:
    """Counts how often a model has come or gone, for those who keep the result of `distributed_models`."""

    count = 0

    def add(self) -> None:
        self.count += 1


REGISTRY_CHANGES = _RegistryChanges()
_MODELS: WeakKeyDictionary[Any, DistributedModel] = WeakKeyDictionary()
_CUT: WeakSet[Any] = WeakSet()  # models of which this process has trained a stage alone
_OTHERS: WeakSet[Any] = WeakSet()  # optimizers of parameters that are in no distributed model


def register(model: Any, optimizer: Any, synchronizer: Synchronizer) -> None:
    """Record that `synchronizer` trains `model`, and that only its optimizers may make steps."""
    names = {id(parameter): (ref(parameter), name) for name, parameter in model.named_parameters()}
    object.__setattr__(model, "_synchronizer", _Held(synchronizer))
    _MODELS[model] = DistributedModel(ref(synchronizer), names, WeakSet(with_wrapped(one_or_more(optimizer))))
    REGISTRY_CHANGES.add()
    finalize(model, REGISTRY_CHANGES.add)
    if "torch" in sys.modules:
        patches.hook_optimizers(_check_known)


def register_cut(model: Any) -> None:
    """Record that this rank only has a stage of `model` from now on."""
    _CUT.add(model)


def _registered(model: Any) -> Any:
    """A loop may use a wrapper that `torch.compile` has put around a distributed model."""
    return model if model in _MODELS else getattr(model, "_orig_mod", model)


def unregister_cut(model: Any) -> None:
    """Record that this rank has all stages of `model` again."""
    _CUT.discard(model)


def synchronizer_of(model: Any, caller: str) -> Synchronizer:
    """The synchronizer of `model`. Raises ModelError with the name `caller` if there is none."""
    entry = _MODELS.get(_registered(model))
    synchronizer = entry.synchronizer() if entry is not None else None
    if synchronizer is None:
        raise ModelError(f"{caller}: this {type(model).__qualname__} is not distributed; call distribute first")
    return synchronizer


def distributed_in(model: Any) -> list[tuple[Any, Synchronizer]]:
    """The distributed models that have parameters in common with `model`, each with its synchronizer."""
    parameters = [parameter for _, parameter in model.named_parameters()]
    found = [(whole, entry.synchronizer()) for whole, entry in _MODELS.items() if entry.first_of(parameters)]
    return [(whole, synchronizer) for whole, synchronizer in found if synchronizer]


def distributed_models() -> list[tuple[Any, Synchronizer]]:
    """All of this process, each with its synchronizer."""
    found = [(model, entry.synchronizer()) for model, entry in _MODELS.items()]
    return [(model, synchronizer) for model, synchronizer in found if synchronizer]


def copies_in_stages(model: Any) -> list[WholeCopy]:
    """One for each deep copy of a model in stages, such as a moving average, among `model` and its submodules."""
    return [copy for _, synchronizer in distributed_models() for copy in synchronizer.division.copies_in(model)]


@contextmanager
def whole_copies(model: Any, action: str, *, rank0_only: bool | None = False) -> Iterator[None]:
    """Context in which the `copies_in_stages` are whole. `action`: for a message if not all ranks enter it."""
    with ExitStack() as stack:
        for whole_copy in copies_in_stages(model):
            stack.enter_context(whole_copy(action, rank0_only=rank0_only))
        yield


def is_synchronized(optimizer: Any) -> bool:
    """Whether it is an optimizer of a distributed model."""
    return any(optimizer in entry.optimizers for entry in _MODELS.values())


def unregister(model: Any) -> None:
    """Nothing is at work on `model` any more."""
    model = _registered(model)
    del _MODELS[model]
    REGISTRY_CHANGES.add()
    object.__delattr__(model, "_synchronizer")


def check_new(model: Any) -> None:
    """Raises ModelError if a parameter is already distributed, or if the model was cut into stages."""
    if model in _CUT:
        raise ModelError(
            "distribute() has already cut this model into stages, and this rank only has its own: create the "
            "model again, and load the state_dict() of every stage"
        )
    parameters = [parameter for _, parameter in getattr(model, "named_parameters", list)()]
    for entry in _MODELS.values():
        if name := entry.first_of(parameters):
            raise ModelError(
                f'distribute() was called before for a model with "{name}": call it once, with all optimizers that '
                "will make steps, distribute(model, [first, second]). To train on with another optimizer, call "
                "hpctrain.close(model) first; for new weights create a new model"
            )


def _check_known(optimizer: Any, *_: Any) -> None:
    """Runs before every step of any torch optimizer. Raises ModelError for optimizers that `distribute` did not get."""
    is_known = False
    for entry in _MODELS.values():
        if optimizer in entry.optimizers:
            is_known = True
        else:
            parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
            if name := entry.first_of(parameters):
                raise ModelError(
                    f'{type(optimizer).__name__}.step() would change "{name}", which is distributed, but this '
                    "optimizer was not passed to distribute(): pass all optimizers that will make steps, "
                    "distribute(model, [first, second])"
                )
    if not is_known and optimizer not in _OTHERS:
        _check_new_layers(optimizer)
        _OTHERS.add(optimizer)


def _check_new_layers(optimizer: Any) -> None:
    """Raise ModelError for an optimizer of layers that were added to a model after `distribute`."""
    trained = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    for model in _MODELS:
        if name := next((name for name, its in model.named_parameters() if its in trained), ""):
            raise ModelError(
                f'{type(optimizer).__name__}.step() would change "{name}", which was added to the model after '
                "distribute(), so ranks do not average its gradient: call hpctrain.close(model), and then distribute() "
                "with all optimizers"
            )
