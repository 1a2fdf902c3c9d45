"""`ScriptModels`: the distributed models of a script's run, and how they divide a batch."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary, ref

from hpctrain.arrays.nest import arrays_in
from hpctrain.errors import ModelError
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.registry import REGISTRY_CHANGES, distributed_models, is_synchronized
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.gpu import CupyGpu
from hpctrain.run.loading.batch_source import Replica
from hpctrain.run.run_state import RunState


class ScriptModels:
    """Create it when the run begins. It never communicates."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._steps_before = WeakKeyDictionary({model: model.num_steps for _, model in distributed_models()})
        self._replica: Replica | None = None  # that a loader has got last
        self._known: list[ref[Synchronizer]] = []  # weak, so that a closed model frees its buckets
        self._known_at = -1, -1  # the changes of the registry and of the tracked objects

    def tracked(self) -> list[Synchronizer]:
        """Of the models that were passed to `run.track`."""
        return [synchronizer for model in self._run.tracked.models for synchronizer in model.synchronizers]

    def synchronizers(self) -> list[Synchronizer]:
        """Of the tracked models, or else of all that were distributed in the run."""
        changes = REGISTRY_CHANGES.count, self._run.tracked.num_changes
        if changes != self._known_at:
            found = self.tracked() or [model for _, model in distributed_models() if model not in self._steps_before]
            self._known, self._known_at = [*map(ref, dict.fromkeys(found))], changes
        return [synchronizer for known in self._known if (synchronizer := known()) is not None]

    def modules(self) -> list[Any]:
        """The tracked models that are distributed, or else all tracked ones."""
        tracked = self._run.tracked
        others = [thing for thing in tracked.objects.values() if hasattr(thing, "named_parameters")]
        return [model.module for model in tracked.models] or others

    def undistributed_weights(self) -> list[Any]:
        """The torch parameters that the run tracks, and that learn without `distribute`."""
        weights = []
        for thing in self._run.tracked.objects.values():
            if hasattr(thing, "param_groups") and not is_synchronized(thing):
                weights += [parameter for group in thing.param_groups for parameter in group["params"]]
            elif is_torch(thing) and not self.synchronizers():
                weights += thing.parameters()
        return weights

    def cupy_gpu(self) -> CupyGpu | None:
        """Return the GPU of the first CuPy array that the run tracks, also in a list, a dict or a model."""
        cupy = sys.modules.get("cupy")
        if cupy is None:
            return None
        held = [*self._run.tracked.objects.values()]
        held += [bucket.weights for synchronizer in self.tracked() for bucket in synchronizer.trainable.buckets]
        for module in self.modules():
            held += [getattr(parameter, "value", None) for _, parameter in module.named_parameters()]
        array = next(arrays_in(held, lambda value: isinstance(value, cupy.ndarray)), None)
        return None if array is None else CupyGpu(array.device.id)

    def trained(self) -> list[Synchronizer]:
        """Of the models that have made a step in the run."""
        return [model for _, model in distributed_models() if model.num_steps > self._steps_before.get(model, 0)]

    @property
    def num_updates(self) -> int:
        """The steps of their optimizers."""
        return sum([synchronizer.num_steps for synchronizer in self.synchronizers()])

    @property
    def num_copies(self) -> int:
        """The number of ranks that compute the same samples."""
        axes = next((synchronizer.plan.axes for synchronizer in self.synchronizers()), None)
        return axes["pipeline"].size * axes["tensor"].size * axes["domain"].size if axes else 1

    def replica(self) -> Replica:
        """For the next pass of a loader. Raises ModelError if the models of the run do not divide batches alike."""
        self._replica = self._replica_of(self.synchronizers())
        return self._replica

    def check_replica(self) -> None:
        """Raise ModelError if the trained models need other samples than the loader has given this rank."""
        trained = self.trained()
        if trained and self._replica_of(trained) != self._replica:
            raise ModelError(
                "the loader has divided the batch without knowing the mesh of the model: call distribute() and "
                "run.track(model=model) before the loop"
            )

    def _replica_of(self, synchronizers: Sequence[Synchronizer]) -> Replica:
        world = self._run.world
        plans = [synchronizer.plan for synchronizer in synchronizers]
        for plan in plans:
            if plan.world.size != world.size:
                raise ModelError(
                    f"the run has {world.size} ranks, but a model is distributed over {plan.world.size}: to train with "
                    "a part of the ranks, call hpctrain.init(comm=...) with it before the run"
                )
        replicas = {Replica(plan.part_of_batch(plan.axes["data"])[0], plan.num_replicas) for plan in plans}
        if len(replicas) > 1:
            raise ModelError("the models of the run have different meshes, so a rank would need other samples for each")
        return replicas.pop() if replicas else Replica(world.rank, world.size)
