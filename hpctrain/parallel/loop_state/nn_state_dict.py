"""The state dict of a model of `hpctrain.nn` and its optimizer, as one process holds it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.arrays.library import library_of, namespace_of, on_host
from hpctrain.base.formatting import listed
from hpctrain.errors import ModelError
from hpctrain.parallel.state import GivenState, Segment, WholeState, checksum

if TYPE_CHECKING:
    from hpctrain.parallel.synchronizer import Synchronizer


class NnStateDict:
    """Implements `StateDict`: for the model an array by the name of each parameter and buffer."""

    def __init__(self, model: Any, optimizers: Sequence[Any], distributed: Sequence[tuple[Any, Synchronizer]]) -> None:
        """Raises ModelError unless these are the model and the optimizer that `distribute` got, if it got any."""
        self._model, self._optimizers = model, optimizers
        whole = distributed[0][0] if distributed else model
        self._synchronizer = distributed[0][1] if distributed else None
        known = self._synchronizer.optimizers if self._synchronizer else optimizers[:1]
        if whole is not model or (optimizers and [*optimizers] != [*known]):
            raise ModelError(
                "the state dict of a model of hpctrain.nn is that of the whole model and of its only optimizer: pass "
                "the same as to distribute()"
            )
        self._kinds = self._whole_kinds()
        self._given: dict[str, np.ndarray] = {}

    def _whole_kinds(self) -> dict[str, tuple[tuple[int, ...], str]]:
        """Shape and dtype of each array, by its name in a checkpoint."""
        if self._synchronizer:
            with self._synchronizer.state.settled():
                weights = [*self._synchronizer.state.in_whole_model(self._synchronizer.trainable.state.weights())]
                own = {array.name: (array.global_shape, array.values.dtype.name) for array in weights}
            gathered = self._synchronizer.plan.world.comm.gather_objects(own)
            found = {name: kind for of_rank in gathered for name, kind in of_rank.items()}
        else:
            found = {name: (p.value.shape, p.value.dtype.name) for name, p in self._model.named_parameters()}
        names = [name for name, _ in self._model.named_parameters()]
        kinds = {f"model/{name}": found[name] for name in names}
        kinds |= {f"model/{name}": (array.shape, array.dtype.name) for name, array in self._model.named_buffers()}
        for optimizer in self._optimizers:
            kinds["optimizer/step"] = (), "int64"
            kinds |= {f"optimizer/{name}.{slot}": found[name] for name in names for slot in optimizer.slots}
        return kinds

    def gather(self) -> tuple[Any, list[Any]]:
        """NumPy arrays, also for CuPy."""
        if self._synchronizer:
            with self._synchronizer.state.settled():
                segments = self._wanted(self._synchronizer.state.whole_segments())
                arrays = WholeState(self._synchronizer.plan.world, segments).values
        else:
            own = {f"model/{name}": parameter.value for name, parameter in self._model.named_parameters()}
            own |= {f"model/{name}": array for name, array in self._model.named_buffers()}
            for optimizer in self._optimizers:
                own |= {f"optimizer/{key}": value for key, value in optimizer.state_dict().items()}
            arrays = {name: np.array(value if np.isscalar(value) else on_host(value)) for name, value in own.items()}

        def section(kind: str) -> dict[str, Any]:
            return {name.partition("/")[2]: arrays[name] for name in self._kinds if name.startswith(kind)}

        return section("model"), [
            section("optimizer") | {"step": int(arrays["optimizer/step"])} for _ in self._optimizers
        ]

    def _wanted(self, segments: Iterable[Segment]) -> list[Segment]:
        return [segment for segment in segments if segment.name in self._kinds]

    def prepare(self, of_model: Any, of_optimizers: list[Any]) -> Mapping[str, int]:
        """Names, shapes and dtypes must be the same."""
        given = {f"model/{name}": value for name, value in of_model.items()}
        given |= {f"optimizer/{name}": value for state in of_optimizers for name, value in state.items()}
        self._given = {
            name: np.asarray(value) if not hasattr(value, "shape") or np.isscalar(value) else on_host(value)
            for name, value in given.items()
        }
        found = {name: (array.shape, array.dtype.name) for name, array in self._given.items()}
        problems = [f"it lacks {name}" for name in self._kinds if name not in found]
        problems += [f"it also has {name}" for name in found if name not in self._kinds]
        problems += [
            f"{name} is {found[name][1]} {found[name][0]} instead of {dtype} {shape}"
            for name, (shape, dtype) in self._kinds.items()
            if found.get(name, (shape, dtype)) != (shape, dtype)
        ]
        if problems:
            raise ModelError(
                f"the state to load is of another model or optimizer: {listed(problems[:3])}. Create them as when "
                "hpctrain.state_dict() was called"
            )
        return {name: checksum(array) for name, array in self._given.items()} if self._synchronizer else {}

    def load(self) -> None:
        """Writes into the existing arrays."""
        if self._synchronizer:
            with self._synchronizer.state.loading():
                self._synchronizer.state.load_full_state(GivenState(self._given))
            return
        for name, parameter in self._model.named_parameters():
            library_of(parameter.value).from_host(self._given[f"model/{name}"], parameter.value)
        for name, array in self._model.named_buffers():
            array[...] = namespace_of(array).asarray(self._given[f"model/{name}"])
        for optimizer in self._optimizers:
            optimizer.load_state_dict({key: self._given[f"optimizer/{key}"] for key in optimizer.state_dict()})
