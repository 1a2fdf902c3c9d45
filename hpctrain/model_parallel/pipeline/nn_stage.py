"""`NnStage`: this rank's stage of a model of `hpctrain.nn`, in the user's own loop.

The loop keeps its whole Sequential. Parameters of other stages stay in it, but without their arrays.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any, NoReturn

from hpctrain.arrays.library import package_of
from hpctrain.assembly.divisible import Stage
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.nn.module import Parameter


class OnOtherStage:
    """Stands for an array of a parameter that another stage has. Any use raises an error with the reason."""

    __array_ufunc__ = None  # NumPy then leaves its operators to this class

    def __init__(self, name: str) -> None:
        self._name = name

    def _refuse(self, *arguments: Any, **options: Any) -> NoReturn:
        raise ModelError(
            f'the weights "{self._name}" are on another stage of the pipeline. A layer that uses them must list their '
            "Parameter in named_parameters(). In a loop, compute with hpctrain.forward_backward() or "
            "hpctrain.predict(), or let all ranks enter hpctrain.consensus(model). To clip gradients, use "
            "distribute(..., clip_norm=...)"
        )

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # the protocols of copies and of arrays
            raise AttributeError(name)
        self._refuse()

    __array__ = __getitem__ = __setitem__ = __len__ = __neg__ = __pow__ = _refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __matmul__ = _refuse
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rmatmul__ = _refuse


class NnStage:
    """All ranks of the pipeline call each method.

    Attributes:
        chunks: those of this rank, by their numbers.
        xp: the library of the weights.
    """

    def __init__(self, model: Any, stage: Stage, pipeline: Group, optimizers: Sequence[Any]) -> None:
        """Frees the weights of other stages, and takes them out of the optimizers."""
        self.model, self.chunks, self._pipeline = stage.model, stage.chunks, pipeline
        self._named: list[tuple[str, Parameter]] = model.named_parameters()
        self._kinds = {name: (its.value.shape, its.value.dtype) for name, its in self._named}
        self.xp: Any = import_module(package_of(self._named[0][1].value))
        own = [name for name, _ in stage.model.named_parameters()]
        of_stages = [*enumerate(pipeline.comm.gather_objects(own))]
        self._first_stage = {name: number for number, names in reversed(of_stages) for name in names}
        self._buffers: list[tuple[str, Any]] = model.named_buffers()
        with_buffers = pipeline.comm.gather_objects([name for name, _ in stage.model.named_buffers()])
        self._first_stage |= {name: number for number, names in enumerate(with_buffers) for name in names}
        self._others = {name: parameter for name, parameter in self._named if name not in own}
        self._trained = [optimizer.parameters for optimizer in optimizers]
        for optimizer in optimizers:
            optimizer.set_updated_parameters([entry for entry in optimizer.parameters if entry[0] not in self._others])
        for name, parameter in self._others.items():
            parameter.value = parameter.gradient = OnOtherStage(name)

    @contextmanager
    def whole(self, *, is_wanted: bool) -> Iterator[None]:
        """Context in which this rank has the weights of all stages, if they are `is_wanted` here."""
        before = [(parameter, parameter.value, parameter.gradient) for parameter in self._others.values()]
        self._gather(keeps=is_wanted)
        try:
            yield
        finally:
            for parameter, value, gradient in before:  # an outer context may have them too
                parameter.value, parameter.gradient = value, gradient

    def restore(self, optimizers: Sequence[Any]) -> None:
        """Give the model and its optimizers all stages for good."""
        self._gather(keeps=True)
        for optimizer, parameters in zip(optimizers, self._trained, strict=True):
            optimizer.set_updated_parameters(parameters)
            state = optimizer.state_dict()
            for name, _ in parameters:
                for slot in optimizer.slots:
                    self._pipeline.broadcast(state[f"{name}.{slot}"], self._first_stage[name])

    def _gather(self, *, keeps: bool) -> None:
        for name, parameter in self._named:
            is_sender = self._first_stage[name] == self._pipeline.rank
            value = parameter.value.copy() if is_sender else self.xp.empty(*self._kinds[name])
            self._pipeline.broadcast(value, self._first_stage[name])
            if keeps and name in self._others:
                parameter.value, parameter.gradient = value, self.xp.zeros(*self._kinds[name])
        for name, array in self._buffers:
            array[...] = self._pipeline.broadcast(array.flatten(), self._first_stage[name]).reshape(array.shape)
