"""The few things in which a habit differs between one process and a mesh. `Loop` is plain torch, and the oracle."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from io import BytesIO
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

import hpctrain
from habits.habit import Habit
from habits.meshes import Mesh
from habits.networks import squares
from habits.step_gradients import Step, pieces_of, record_whole
from hpctrain import Group
from hpctrain.parallel.adapters.torch_trainable import TorchTrainable
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.parallel.trainable import one_or_more

DEVICE = "cuda" if "cuda_emulator" in sys.modules else "cpu"


class Loop:
    """
    Attributes:
        notes: what every rank must find as one process does, in order, with a label.
        steps: the gradients that each step of an optimizer got.
        rank: 0 in one process.
        device: of models and batches, also in one process.
    """

    rank, is_oracle, device = 0, True, DEVICE

    def __init__(self, habit: Habit, width: int) -> None:
        self.habit, self.width = habit, width
        self.notes: list[tuple[str, Any]] = []
        self.steps: list[Step] = []
        self._data = torch.Generator().manual_seed(1)
        self._norm_before_clipping = 0.0
        self.model: Any = None
        self.optimizer: Any = None

    def create(self, seed: int = 0) -> tuple[Any, Any]:
        """A new model and its optimizer, not distributed."""
        torch.manual_seed(seed)
        model = self.habit.model(self.width).to(self.device)
        return model, self.habit.optimizer(model)

    def distribute(self, model: nn.Module, optimizer: Any) -> tuple[Any, Any]:
        """From now on train this model, whose state is compared at the end. The one before is closed."""
        is_known, self.model, self.optimizer = optimizer is self.optimizer, model, optimizer
        for each in () if is_known else one_or_more(optimizer):
            record_whole(model, each, self.steps)
        if limit := self.habit.settings.get("clip_norm"):
            optimizer.register_step_pre_hook(lambda *_: self._clip(limit))
        return model, optimizer

    def _clip(self, limit: float) -> None:
        self._norm_before_clipping = nn.utils.clip_grad_norm_(self.model.parameters(), limit).item()

    def close(self) -> None:
        """`hpctrain.close`."""

    def batch(self) -> tuple[Any, Any]:
        """Inputs and targets of a new global batch."""
        return self._draw(self._data)

    def _draw(self, generator: torch.Generator) -> tuple[Any, Any]:
        return tree_map_only(Tensor, lambda tensor: tensor.to(self.device), self.habit.data(generator))

    def batches(self, number: int = 2) -> Iterator[tuple[Any, Any]]:
        return (self.batch() for _ in range(number))

    def mine(self, batch: Any) -> Any:
        """The samples of this replica. All replicas have the same number."""
        return batch

    def on_every_replica(self, batch: Any) -> Any:
        """A global batch of which `mine` is this one."""
        return batch

    def mean(self, value: Tensor) -> Tensor:
        """Over ranks, as of the loss of `mine`."""
        return value.detach()

    def note(self, value: Any, label: str = "note") -> None:
        """Compare numbers, tensors or nests of them with those of one process."""
        self.notes.append((label, tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), value)))

    def forward_backward(self, loss_fn: Callable[..., Tensor], x: Any, y: Any, weights: Any = None) -> float:
        """`hpctrain.forward_backward`, but for a global batch."""
        self._norm_before_clipping = 0.0
        loss = loss_fn(self._call(x), y).sum() / (len(tree_leaves(x)[0]) if weights is None else weights.sum())
        if torch.is_grad_enabled():
            loss.backward()
        return loss.item()

    @torch.no_grad()
    def predict(self, x: Any) -> Any:
        """`hpctrain.predict`."""
        return self._call(x)

    def _call(self, x: Any) -> Any:
        return self.model(**x) if isinstance(x, dict) else self.model(*x) if isinstance(x, tuple) else self.model(x)

    def backward(self, loss_fn: Callable[..., Tensor], x: Any, y: Any, weights: Any = None) -> float:
        """`forward_backward`, with a note of the loss."""
        loss = self.forward_backward(loss_fn, x, y, weights)
        self.note(loss, "loss")
        return loss

    def train(self, steps: int = 2, loss_fn: Callable[..., Tensor] = squares) -> None:
        """Ordinary steps."""
        for x, y in self.batches(steps):
            self.optimizer.zero_grad()
            self.backward(loss_fn, x, y)
            self.optimizer.step()

    def consensus(self) -> AbstractContextManager[object]:
        """`hpctrain.consensus`."""
        return nullcontext()

    def from_first_rank(self, value: Any) -> Any:
        """What all ranks would read from a file that rank 0 has written."""
        return deepcopy(value)

    def from_all_ranks(self, value: Any) -> list[Any]:
        return [value]

    def from_each_sample_once(self, value: Any) -> list[Any]:
        """`from_all_ranks`, but only from the first of the ranks that divide layers: they compute the same loss."""
        return [value]

    def gradient_norm(self) -> float:
        """`hpctrain.gradient_norm`."""
        gradients = [p.grad for p in self.model.parameters() if p.grad is not None]
        return self._norm_before_clipping or nn.utils.get_total_norm(gradients).item()

    def state_dict(self) -> dict[str, Any]:
        """`hpctrain.state_dict`."""
        several = isinstance(self.optimizer, list)
        state = [each.state_dict() for each in self.optimizer] if several else self.optimizer.state_dict()
        return deepcopy({"model": self.model.state_dict(), "optimizer": state})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """`hpctrain.load_state_dict`."""
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(deepcopy(state["optimizer"]))

    def final_state(self) -> dict[str, Any]:
        """The whole weights and buffers, for the comparison at the end."""
        return dict(self.model.state_dict())


class MeshLoop(Loop):
    """On the ranks of `group`."""

    is_oracle = False

    def __init__(self, habit: Habit, width: int, mesh: Mesh, group: Group) -> None:
        super().__init__(habit, width)
        self.rank, self._mesh, self._group = group.rank, mesh, group
        self._is_distributed = False
        self._is_mixed = "precision" in habit.settings

    def create(self, seed: int = 0) -> tuple[Any, Any]:
        model, optimizer = super().create(seed)
        return model.float() if self._is_mixed else model, optimizer

    def distribute(self, model: nn.Module, optimizer: Any) -> tuple[Any, Any]:
        self.close()
        settings = {**self._mesh.settings, **self.habit.settings}
        if not self._mesh.has("pipeline"):
            settings.pop("micro_batches", None)
        else:
            settings["micro_batches"] = max(settings["micro_batches"], settings["pipeline"])
        if self._mesh.has("tensor"):
            settings["placements"] = self.habit.placements
        if self._mesh.has("tensor", "pipeline", "domain"):
            x = tree_map_only(Tensor, lambda tensor: tensor[:2], self._draw(torch.Generator())[0])
            settings.setdefault("example_inputs", x if isinstance(x, dict | tuple) else (x,))
        self.model, self.optimizer = hpctrain.distribute(model, optimizer, group=self._group, **settings)
        self._is_distributed = True
        return self.model, self.optimizer

    def recording_steps(self) -> AbstractContextManager[object]:
        """Context in which `steps` gets this rank's pieces of the gradients."""
        before_step = TorchTrainable.before_step

        def recording(trainable: TorchTrainable, number: int, means: Any) -> None:
            synchronizer = synchronizer_of(self.model, "a habit")
            if synchronizer.trainable is trainable:
                self.steps.append(pieces_of(self.model, synchronizer, number, means))
            before_step(trainable, number, means)

        return patch.object(TorchTrainable, "before_step", recording)

    def close(self) -> None:
        if self._is_distributed:
            self._is_distributed = False
            hpctrain.close(self.model)

    def _draw(self, generator: torch.Generator) -> tuple[Any, Any]:
        def rounded(tensor: Tensor) -> Tensor:
            return tensor.float() if self._is_mixed and tensor.is_floating_point() else tensor

        return tree_map_only(Tensor, rounded, super()._draw(generator))

    def mine(self, batch: Any) -> Any:
        number, count = hpctrain.replica(self.model)
        return tree_map_only(Tensor, lambda tensor: tensor[number::count], batch)

    def on_every_replica(self, batch: Any) -> Any:
        count = hpctrain.replica(self.model)[1]
        return tree_map_only(Tensor, lambda tensor: tensor.repeat_interleave(count, 0), batch)

    def mean(self, value: Tensor) -> Tensor:
        return self._group.all_reduce(value.detach().clone(), "mean")

    def forward_backward(self, loss_fn: Callable[..., Tensor], x: Any, y: Any, weights: Any = None) -> float:
        return hpctrain.forward_backward(self.model, loss_fn, self.mine(x), self.mine(y), weights=self.mine(weights))

    def predict(self, x: Any) -> Any:
        return hpctrain.predict(self.model, x)

    def consensus(self) -> AbstractContextManager[object]:
        return hpctrain.consensus(self.model)

    def from_first_rank(self, value: Any) -> Any:
        return deepcopy(self.from_all_ranks(value if self.rank == 0 else None)[0])

    def from_all_ranks(self, value: Any) -> list[Any]:
        """As `torch.load` with a `map_location`: each rank has its own GPU."""
        torch.save(value, file := BytesIO())

        def here(storage: Any, location: str) -> Any:
            return storage if location == "cpu" else storage.cuda()

        files = self._group.comm.gather_objects(file.getvalue())
        return [torch.load(BytesIO(saved), here, weights_only=False) for saved in files]

    def from_each_sample_once(self, value: Any) -> list[Any]:
        is_first = synchronizer_of(self.model, "a habit").plan.axes["tensor"].rank == 0
        return [value for values in self.from_all_ranks([value] * is_first) for value in values]

    def gradient_norm(self) -> float:
        return float(hpctrain.gradient_norm(self.model))

    def state_dict(self) -> dict[str, Any]:
        return hpctrain.state_dict(self.model, self.optimizer)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        hpctrain.load_state_dict(self.model, self.optimizer, state)

    def final_state(self) -> dict[str, Any]:
        """In a pipeline only rank 0 has all."""
        with self.consensus():
            if self.rank and self._mesh.has("pipeline"):
                return {}
            return {name: value.clone() for name, value in self.model.state_dict().items()}
