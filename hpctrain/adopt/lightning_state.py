"""`FitState`: what Lightning's own checkpoint holds of a fit, and pending gradients, as parts of a record.

No tensor is copied in either direction, so a save or a resume needs no more memory than Lightning's own.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from types import ModuleType
from typing import Any

import torch

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.lightning_values import kinds_in, pack, unpack
from hpctrain.arrays.global_generators import generators_kept


def is_sharded(library: ModuleType, strategy: Any) -> bool:
    """Return whether it needs a `ShardedFitState`. ModelParallelStrategy came with Lightning 2.3."""
    kinds = [getattr(library.strategies, name, ()) for name in ("FSDPStrategy", "ModelParallelStrategy")]
    return isinstance(strategy, tuple(kinds))


class FitState:
    """For a strategy whose ranks all have the whole model. All ranks call each method.

    Attributes:
        sharding: the name of the strategy that shards the model; empty for none.
        saves_gradients: whether it can be saved between accumulated batches.
    """

    sharding = ""
    saves_gradients = True

    def __init__(self, run: AdoptedRun, trainer: Any) -> None:
        self._run = run
        self._trainer = trainer

    def num_weights(self) -> int:
        """Return the size of the model; 0 if it is unknown."""
        parameters = self._trainer.lightning_module.parameters()
        return sum(array.numel() for array in parameters if not torch.nn.parameter.is_lazy(array))

    def observed(self, thing: Any) -> Any:
        """Return the object whose `state_dict()` a rehearsal records for the module or an optimizer."""
        return thing

    def parts(self) -> dict[str, Any]:
        """Return "weights", "buffers", "optimizers" and the rest of the "checkpoint", for a save that follows."""
        checkpoint = pack(self._dump())
        weights = checkpoint.pop("state_dict")
        buffers = self._trainer.lightning_module.named_buffers()
        return {
            "buffers": {name: weights.pop(name) for name, _ in buffers if name in weights},
            "weights": weights,
            "optimizers": checkpoint.pop("optimizer_states", []),
            "checkpoint": checkpoint,
        }

    def gradients(self) -> dict[str, Any]:
        """Return those that this rank has, by the names of their weights."""
        gradients = {name: array.grad for name, array in self._trainer.lightning_module.named_parameters()}
        return {name: pack(grad) for name, grad in gradients.items() if grad is not None and not grad.is_sparse}

    def checkpoint(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return what the strategy's `load_checkpoint` would return for a file with this record."""
        weights = copy(saved["weights"])
        weights.update(saved["buffers"])
        return self._unpack({**saved["checkpoint"], "state_dict": weights, "optimizer_states": saved["optimizers"]})

    def load_optimizers(self, saved: Mapping[str, Any]) -> None:
        """Load them after the hooks, which may have added groups of parameters."""
        trainer = self._trainer
        for optimizer, state in zip(trainer.optimizers, saved["optimizers"], strict=False):
            if hasattr(optimizer, "consolidate_state_dict"):  # ZeroRedundancyOptimizer: rank 0 has all
                optimizer.load_state_dict(trainer.strategy.broadcast(unpack(state)))
            else:
                optimizer.load_state_dict(unpack(state, optimizer.state_dict()))

    def load_schedulers(self, saved: Mapping[str, Any]) -> None:
        """Load them after the optimizers."""
        for config, state in zip(
            self._trainer.lr_scheduler_configs, saved["checkpoint"]["lr_schedulers"], strict=False
        ):
            config.scheduler.load_state_dict(unpack(state, config.scheduler.state_dict()))

    def load_gradients(self, saved: Mapping[str, Any]) -> None:
        """Load them on as many ranks as have saved them."""
        for name, weights in self._trainer.lightning_module.named_parameters():
            if name in saved["gradients"]:
                weights.grad = unpack(saved["gradients"][name], torch.zeros_like(weights)).to(weights.device)

    def _dump(self) -> dict[str, Any]:
        with generators_kept():
            checkpoint: dict[str, Any] = self._trainer._checkpoint_connector.dump_checkpoint(False)
        return checkpoint

    def _unpack(self, packed: dict[str, Any]) -> dict[str, Any]:
        present: dict[str, Any] = {}
        if any(self._run.world.comm.gather_objects(bool(kinds_in(packed)))):  # hooks may copy the weights for a dump
            with suppress(Exception):  # the script's hooks may need what only training makes
                present = self._dump()
        checkpoint: dict[str, Any] = unpack(packed, present)
        return checkpoint
