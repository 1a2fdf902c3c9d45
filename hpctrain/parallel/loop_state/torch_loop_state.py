"""`TorchLoopState`: makes torch's own methods for the state of a model and its optimizers work in the user's loop."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch

from hpctrain.base.composing import idle
from hpctrain.collectives.agreement import DifferentCallsError
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_hidden_state import WholeOptimizerState
from hpctrain.parallel.adapters.torch_state import TorchState
from hpctrain.parallel.adapters.torch_sync_batch_norm import count_samples
from hpctrain.parallel.adapters.torch_unfreezing import unwatched
from hpctrain.parallel.division import divides_weights
from hpctrain.parallel.loop_state.torch_whole_model import WholeModel
from hpctrain.torch_support.torch_part import plain

if TYPE_CHECKING:
    from hpctrain.collectives.group import Group
    from hpctrain.parallel.loop_state.torch_master_weights import MasterWeights
    from hpctrain.parallel.synchronizer import Synchronizer


class TorchLoopState:
    """Implements `LoopState`. A model whose ranks all have everything gets no hooks."""

    def __init__(self, model: torch.nn.Module, synchronizer: Synchronizer) -> None:
        """All ranks."""
        plan = synchronizer.plan
        state = cast(TorchState, synchronizer.trainable.state)
        state.keeps_objects = True
        self._model, self._optimizers = model, synchronizer.optimizers
        self._world, self._data = plan.world, plan.axes["data"]
        self._is_sharded = plan.partition.is_sharded
        self._has_parts = divides_weights(plan) or self._is_sharded
        self._masters: MasterWeights | None = None
        self._hooks: list[Any] = []
        self._num_consensus = 0  # of open contexts
        self._own: list[Any] = []  # `optimizer.state`, while the whole one is in its place
        if self._has_parts or plan.precision.sixteen_bits:
            self._whole = WholeModel(model, synchronizer)
        if plan.precision.sixteen_bits:
            from hpctrain.parallel.loop_state.torch_master_weights import MasterWeights

            self._masters = MasterWeights(model, self._whole, state)
        if self._has_parts:
            self._add_hooks()

    def _add_hooks(self) -> None:
        for number, optimizer in enumerate(self._optimizers):
            before = partial(self._before_state_dict, number)
            self._hooks.append(optimizer.register_state_dict_pre_hook(before, prepend=True))
            self._hooks.append(optimizer.register_state_dict_post_hook(self._after_state_dict))

    @idle
    def begin_step(self, number: int) -> None:
        """Does nothing: the optimizer has the whole model."""

    @idle
    def end_step(self, number: int) -> None:
        """Does nothing."""

    def local(self) -> AbstractContextManager[object]:
        """Changes nothing."""
        return nullcontext()

    @contextmanager
    def stored(self) -> Iterator[None]:
        """See `LoopState`."""
        with self.local(), plain():
            yield

    def count_samples(self, *, counts: bool) -> None:
        """For SyncBatchNorm."""
        count_samples(self._model, counts=counts)

    def with_master_weights(self, *, rank0_only: bool) -> AbstractContextManager[object]:
        """They are gathered at once: ranks may wait for each other while one saves the model."""
        return self._masters.gathered(rank0_only=rank0_only) if self._masters and self._has_parts else nullcontext()

    @contextmanager
    def serving(self) -> Iterator[None]:
        """The state of an optimizer is only gathered if a rank asks for it; the others answer at the end."""
        self._num_consensus += 1
        try:
            with unwatched(self._model):
                yield
            while self._has_parts and (number := self._vote(self._world, -1)) >= 0:
                self._whole.optimizer_state(self._optimizers[number], is_wanted=False)
        finally:
            self._num_consensus -= 1

    def _vote(self, group: Group, number: int) -> int:
        """The highest number of an optimizer whose state a rank wants; -1 for none."""
        with group.calls.purpose("optimizer.state_dict()" if number >= 0 else "the end of consensus()"):
            try:
                return int(group.all_reduce(np.full(7, number), Op.MAX)[0])  # a length that tells it from other sums
            except DifferentCallsError as error:
                if number < 0:
                    raise
                raise ModelError(
                    "optimizer.state_dict() needs the other ranks, which have parts of the state, but they make "
                    "another call. Write state = hpctrain.state_dict(model, optimizer) on all ranks, and then `if "
                    "world.rank == 0: torch.save(state, ...)`"
                ) from error

    def _before_state_dict(self, number: int, optimizer: torch.optim.Optimizer) -> None:
        if isinstance(optimizer.state, WholeOptimizerState):
            return
        if not self._num_consensus:
            if self._is_sharded:
                self._vote(self._data, number)
            return
        while (asked := self._vote(self._world, number)) != number:
            self._whole.optimizer_state(self._optimizers[asked], is_wanted=False)
        whole = WholeOptimizerState(dict, self._whole.optimizer_state(optimizer))
        self._own, optimizer.state = [optimizer.state], whole

    def _after_state_dict(self, optimizer: torch.optim.Optimizer, _: Any) -> None:
        if self._own:
            optimizer.state = self._own.pop()

    def close(self) -> None:
        """Removes all hooks."""
        for hook in self._hooks:
            hook.remove()
        if self._masters:
            self._masters.close()

    def join_stages(self) -> None:
        """Does nothing."""
