"""`ShardedFitState`: the state of a fit whose strategy shards the model, and so writes and reads it by itself.

The strategy's files hold only the weights and the optimizers' tensors. It would store all else once, from rank 0, so
the record keeps that for each rank: buffers, the optimizers' options, and the states of callbacks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.distributed.checkpoint import state_dict as dcp_state
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.state_dict_loader import load as dcp_load

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.lightning_state import FitState
from hpctrain.adopt.lightning_values import is_dtensor, is_plain, kinds_in, pack, unpack
from hpctrain.arrays.nest import arrays_in
from hpctrain.errors import CheckpointError

_FILE = "weights.ckpt"  # a folder, if the strategy writes a file for each rank


class ShardedFitState(FitState):
    """For FSDPStrategy and ModelParallelStrategy."""

    def __init__(self, run: AdoptedRun, trainer: Any, library: ModuleType, folder: str) -> None:
        """`folder`: the name of the fit's among the `LibraryFolders`."""
        super().__init__(run, trainer)
        self._library = library
        self._strategy = trainer.strategy
        self._folder = folder
        self._is_flat = isinstance(self._strategy, library.strategies.FSDPStrategy)
        self.sharding = "FSDPStrategy" if self._is_flat else "ModelParallelStrategy"
        self.saves_gradients = not self._is_flat  # each rank accumulates those of the whole model, in hidden buffers
        run.library_folders.use("Lightning", f"{self.sharding} shards the state")

    def num_weights(self) -> int:
        """The parameters of FSDPStrategy show only the size of a rank's shards."""
        return 0 if self._is_flat else super().num_weights()

    def observed(self, thing: Any) -> Any:
        """Return one with this rank's shards, because the module's `state_dict()` may gather the model."""

        def shards() -> Any:
            state = dict(thing.named_parameters()) if isinstance(thing, torch.nn.Module) else thing.state_dict()
            return _local(state)

        return SimpleNamespace(state_dict=shards)

    # Saving

    def parts(self) -> dict[str, Any]:
        """Also let the strategy write its files. Raises CheckpointError."""
        optimizers = [
            {"options": pack(_options(optimizer)), "with_state": self._places_with_state(optimizer)}
            for optimizer in self._strategy.optimizers
        ]
        self._run.make_room(self._bytes_to_write(), "Lightning's copy of the weights and optimizers")
        with self._only_stepped(optimizers):
            checkpoint = self._dump()
        tensors = {key: checkpoint.pop(key) for key in ("state_dict", "optimizer_states")}
        for state in tensors["optimizer_states"]:  # Lightning would refuse to unpickle an option such as a ListConfig
            for group in state.get("param_groups", ()):
                group.update({key: None for key, value in group.items() if not is_plain(value)})
        with self._run.library_folders.writing(self._folder) as folder:
            self._run.session.world.ranks.each(lambda: self._write(tensors, folder / _FILE))

        checkpoint = pack(checkpoint)
        if "shard" in kinds_in(checkpoint):
            self._run.doubt(
                "a callback or hook saves sharded tensors, which are loaded only on the same number of ranks, and only "
                "if the script has made them before the first batch"
            )
        buffers = {name: array for name, array in self._module.named_buffers() if not is_dtensor(array)}
        return {"weights": {}, "buffers": pack(buffers), "optimizers": optimizers, "checkpoint": checkpoint}

    def gradients(self) -> dict[str, Any]:
        """See `saves_gradients`."""
        if self.saves_gradients:
            return super().gradients()
        if any(weights.grad is not None for weights in self._module.parameters()):
            self._run.doubt("gradients that the script keeps for a later batch are not saved with FSDPStrategy")
        return {}

    def _bytes_to_write(self) -> int:
        """Return the host memory that the strategy takes on this rank, at least."""
        strategy = self._strategy
        states = [state for optimizer in strategy.optimizers for state in optimizer.state.values()]
        tensors = [*self._module.parameters(), *arrays_in(states, torch.is_tensor)]
        if getattr(strategy, "_state_dict_type", "") != "full" and getattr(
            strategy, "_save_distributed_checkpoint", True
        ):
            return sum(_local(tensor).nbytes for tensor in tensors if not tensor.is_cpu)
        size: int = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        if self._is_flat and strategy.sharding_strategy.name != "NO_SHARD":
            size *= getattr(strategy.model, "world_size", 1)
        return 0 if self._run.world.rank else 2 * size  # rank 0 gathers all, and serializes it in memory

    @property
    def _module(self) -> torch.nn.Module:
        module: torch.nn.Module = self._trainer.lightning_module
        return module

    def _places_with_state(self, optimizer: Any) -> list[int]:
        places = [place for place, weights in enumerate(_parameters(optimizer)) if optimizer.state.get(weights)]
        return sorted({place for of_rank in self._run.world.comm.gather_objects(places) for place in of_rank})

    @contextmanager
    def _only_stepped(self, saved: Sequence[Mapping[str, Any]]) -> Iterator[None]:
        """Hide the optimizers without state: torch would make a step with them, and Lightning cannot load them."""
        shown = self._strategy.optimizers  # assigning to it would replace the wrappers that the script has
        optimizers = [*shown]
        shown[:] = [optimizer for optimizer, entry in zip(optimizers, saved, strict=False) if entry["with_state"]]
        try:
            yield
        finally:
            shown[:] = optimizers

    def _write(self, tensors: dict[str, Any], path: Path) -> None:
        plugin = self._strategy.checkpoint_io
        self._strategy.checkpoint_io = self._library.plugins.TorchCheckpointIO()  # another may write later or elsewhere
        try:
            self._strategy.save_checkpoint(tensors, path)
        except (OSError, CheckpointException) as error:
            raise CheckpointError(
                f"Lightning cannot write {path}: {_cause(error)}. Earlier checkpoints are not affected"
            ) from error
        finally:
            self._strategy.checkpoint_io = plugin

    # Loading

    def checkpoint(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Also load the weights and optimizers, as these strategies do. Raises CheckpointError."""
        with self._only_stepped([]):
            checkpoint = self._unpack(saved["checkpoint"])
        optimizers = self._strategy.optimizers
        path = self._run.library_folders.path(self._folder) / _FILE
        try:
            options = [
                unpack(entry["options"], _options(optimizer))
                for optimizer, entry in zip(optimizers, saved["optimizers"], strict=True)
            ]
            with self._expecting_state(saved["optimizers"]), self._only_stepped(saved["optimizers"]):
                self._read(path)
            for optimizer, groups in zip(optimizers, options, strict=True):
                for group, saved_group in zip(optimizer.param_groups, groups, strict=True):
                    group.update(saved_group)
        except (Exception, CheckpointException) as error:
            raise CheckpointError(
                f"Lightning cannot load {path}: {_cause(error)}. Create the model and its optimizers as they were at "
                "that checkpoint, or use another run.dir"
            ) from error
        for name, array in self._module.named_buffers():
            if name in saved["buffers"] and saved["buffers"][name].shape == array.shape:  # a cache may have grown
                array.detach().copy_(saved["buffers"][name])
        return checkpoint

    def load_optimizers(self, saved: Mapping[str, Any]) -> None:
        """`checkpoint` has loaded them."""

    @contextmanager
    def _expecting_state(self, saved: Sequence[Mapping[str, Any]]) -> Iterator[None]:
        """For DTensors, torch looks for the state of exactly those weights that require gradients, used or not."""
        before = {weights: weights.requires_grad for one in self._strategy.optimizers for weights in _parameters(one)}
        for optimizer, entry in zip(self._strategy.optimizers, saved, strict=True):
            optimizer.state.clear()
            optimizer.zero_grad()
            if not self._is_flat:
                with_state = {*entry["with_state"]}
                for place, weights in enumerate(_parameters(optimizer)):
                    weights.requires_grad = place in with_state
        yield
        for weights, requires_grad in before.items():
            weights.requires_grad = requires_grad

    def _read(self, path: Path) -> None:
        if self._is_flat or any(map(is_dtensor, self._module.state_dict().values())):
            self._strategy.load_checkpoint(path)
            return
        # Scripts often shard nothing on one rank, and ModelParallelStrategy refuses to load such a model.
        model, optimizers = self._strategy.model, self._strategy.optimizers
        if path.is_dir():
            states = {f"optimizer_{n}": dcp_state.get_optimizer_state_dict(model, o) for n, o in enumerate(optimizers)}
            loaded: dict[str, Any] = {"state_dict": dcp_state.get_model_state_dict(model), **states}
            dcp_load(loaded, checkpoint_id=path)
            for optimizer, key in zip(optimizers, states, strict=True):
                dcp_state.set_optimizer_state_dict(model, optimizer, loaded[key])
        else:
            loaded = torch.load(path, map_location="cpu", weights_only=True)
            for optimizer, state in zip(optimizers, loaded["optimizer_states"], strict=True):
                optimizer.load_state_dict(state)
        dcp_state.set_model_state_dict(model, loaded["state_dict"])


def _parameters(optimizer: Any) -> list[torch.Tensor]:
    return [weights for group in optimizer.param_groups for weights in group["params"]]


def _options(optimizer: Any) -> list[dict[str, Any]]:
    return [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]


def _local(state: Any) -> Any:
    if isinstance(state, Mapping):
        return {key: _local(value) for key, value in state.items()}
    return state.detach().to_local() if is_dtensor(state) else state


def _cause(error: BaseException) -> str:
    if isinstance(error, CheckpointException):  # which has the traceback of each rank
        error, _ = next(iter(error.failures.values()))
    return f"{type(error).__name__}: {error}"[:600]
