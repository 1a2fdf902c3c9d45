"""Weights of other stages that `loss_fn` uses, such as an embedding from which it computes logits.

    stage 0   waits for a gradient ── sends the weights ── ... ── after the step: adds their gradient to its own
                                   ↑         ↓                                    ↑
    stage 3   loss_fn uses them ── asks ── continues ── ... ───────────────── sends it

Nobody knows which weights a loss uses until it runs. So the last stage asks for each at its first use in a step, and
the other stages answer while they wait for any message. A step without such weights costs one short message for each
stage, which says that nothing more will be asked.

NCCL cannot carry an answer at an unknown point between other messages. So on GPUs only the first one goes through the
host: what was asked for once is sent from device to device at the start of each later step.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from math import prod
from typing import Any, NamedTuple

import numpy as np
import torch

from hpctrain.arrays.parts import among_zeros, take_part
from hpctrain.collectives.device.transport import Message
from hpctrain.comm.backoff import WHILE_WAITING, Backoff
from hpctrain.comm.communicator import Communicator, Request
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.layout.parts import Parts
from hpctrain.model_parallel.pipeline.torch_other_stages import OfOtherStage, computing_with, give_away, take_back
from hpctrain.parallel.messages.payload import Arrival, Empty
from hpctrain.parallel.plan import Plan
from hpctrain.torch_support.torch_autograd import refuse_second_derivative
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_ASK, _ANSWER, _VALUES = range(3)  # tags
_NO_MORE = -1


class _StageTensor(NamedTuple):
    """A parameter or buffer as the ranks of its stage have it; `parts`: if ranks of the tensor axis divide it."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    parts: Parts | None


class Loans:
    """Lets the last stage compute with the parameters and buffers of all stages.

    Attributes:
        borrowed: the parameters that are here for this step.
        gradients: of these, by name, after the step, until `repay`.
    """

    def __init__(self, stage: torch.nn.Module, plan: Plan) -> None:
        """`stage`: the blocks of this rank. All ranks."""
        self._plan, pipeline = plan, plan.axes["pipeline"]
        self._comm = pipeline.comm.split(0, pipeline.rank)
        self._last = plan.placement.stages[-1]
        self._parameters = dict(stage.named_parameters())
        self._buffers = {name: stage.get_submodule(name.rpartition(".")[0]) for name, _ in stage.named_buffers()}
        own = {**self._parameters, **dict(stage.named_buffers())}
        self._own_names = [*own]
        with plain():
            held = {name: _StageTensor(tuple(x.shape), x.dtype, plan.parts.get(name)) for name, x in own.items()}
        self._of_stages = self._comm.gather_objects(held)
        self.borrowed: list[torch.Tensor] = []
        self.gradients: dict[str, torch.Tensor] = {}
        self._returns: list[Callable[[], None]] = []
        # For evaluation and for training: the names that were asked for, each with the other stage.
        self._asked_for: tuple[dict[str, int], dict[str, int]] = {}, {}
        self._asked = self._asked_for[True]
        self._prefetched: dict[str, Arrival] = {}

    @contextmanager
    def step(self) -> Iterator[None]:
        """Context in which a stage runs its schedule. All ranks."""
        self._asked = self._asked_for[torch.is_grad_enabled()]
        self._plan.stage_messages.at_start = partial(self._prefetch, {**self._asked})
        if self._comm.rank != self._last:
            lender = _Lender(self._comm, self._last, self._values)
            self._plan.stage_messages.at_finish = lender.finish
            try:
                yield
            except BaseException:
                lender.cancel()
                raise
            return
        self.gradients = {}
        try:
            with computing_with(self._compute):
                yield
        finally:
            for stage in range(self._comm.size):
                if stage != self._last:
                    self._comm.send(np.array([_NO_MORE], np.int64), stage, _ASK)
            while self._returns:
                self._returns.pop()()
            self.borrowed.clear()
            self._prefetched.clear()

    def _prefetch(self, asked: Mapping[str, int], empty: Empty) -> None:
        if not (on_device := self._plan.stage_messages.on_device):
            return
        for name, peer in asked.items():
            with self._plan.axes["pipeline"].calls.piece(f'exchange of "{name}" with stage {peer}'), plain():
                if peer == self._last:  # a copy, because sharded weights have no memory of their own
                    on_device.exchange(peer, self._own(name).detach().clone().reshape(-1), empty)
                else:
                    self._prefetched[name] = on_device.exchange(peer, None, empty)

    def _own(self, name: str) -> torch.Tensor:
        """A loop may replace a buffer by another tensor."""
        module = self._buffers.get(name)
        return self._parameters[name] if module is None else module.get_buffer(name.rpartition(".")[2])

    def _values(self, number: int) -> np.ndarray:
        self._asked[self._own_names[number]] = self._last
        with plain():
            return _bytes(self._own(self._own_names[number]).detach().cpu())

    def _compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        for tensor in tensors_in([args, kwargs]):
            if isinstance(tensor, OfOtherStage):
                self._borrow(tensor)
        return func(*args, **kwargs)

    def _borrow(self, tensor: OfOtherStage) -> None:
        """The parameter itself gets its values, and autograd leaves its gradient there."""
        name, is_copy, here = tensor.weights_name, tensor.is_copy, tensor.stage
        stage = next((stage for stage, held in enumerate(self._of_stages) if name in held), None)
        if tensor.is_meta or stage is None:
            raise ModelError(
                f'loss_fn uses a tensor that was computed from "{name}" before forward_backward(), but another stage '
                "of the pipeline has these weights: compute it inside loss_fn, which may use any parameter"
            )
        shape, _, parts = self._of_stages[stage][name]
        arrival = self._prefetched.pop(name, None)
        values = (arrival.wait() if arrival else self._ask(stage, name).to(tensor.device)).view(shape)
        shown, tensor.grad = tensor.grad, None  # what the loop sees
        take_back(tensor, self._plan.axes["tensor"].all_reduce(among_zeros(values, parts)) if parts else values)
        # Its own stage calls the user's hooks.
        hooks = [(own, {**own}) for own in (tensor._backward_hooks, tensor._post_accumulate_grad_hooks) if own]
        for own, _ in hooks:
            own.clear()

        def give_back() -> None:
            for own, before in hooks:
                own.update(before)
            if tensor.grad is not None:
                self.gradients[name], tensor.grad = tensor.grad, None
            give_away(tensor, name, here, is_copy=is_copy)
            tensor.grad = shown

        self._returns.append(give_back)
        if tensor.requires_grad:
            self.borrowed.append(tensor)

    def _ask(self, stage: int, name: str) -> torch.Tensor:
        """The values, 1-D on the host."""
        shape, dtype, _ = self._of_stages[stage][name]
        pipeline, is_answered = self._plan.axes["pipeline"], np.zeros(1, np.uint8)
        data = torch.empty(prod(shape) * dtype.itemsize, dtype=torch.uint8)
        with pipeline.calls.purpose(f'wait for "{name}" from rank {pipeline.calls.world_ranks[stage]}'):
            self._comm.send(np.array([[*self._of_stages[stage]].index(name)], np.int64), stage, _ASK)
            self._comm.recv(is_answered, stage, _ANSWER)
            if not is_answered[0]:
                raise CommunicationError(f'stage {stage} has cancelled its message with "{name}"')
            self._comm.recv(data.numpy(), stage, _VALUES)
        self._asked[name] = stage
        return data.view(dtype)

    def repay(self) -> None:
        """Add the `gradients` to those of the stages that have the weights, by a backward pass. All ranks."""
        plan, roots, gradients = self._plan, [], []
        device = self._own(self._own_names[0]).device if plan.stage_messages.on_device else "cpu"
        names = plan.world.comm.gather_objects([*self.gradients])
        for name in dict.fromkeys(name for some in names for name in some):
            stages = [stage for stage, held in enumerate(self._of_stages) if name in held]
            shape, dtype, parts = self._of_stages[stages[0]][name]
            gradient = torch.zeros(shape if self._comm.rank in (self._last, *stages) else 0, dtype=dtype, device=device)
            if self._comm.rank == self._last:
                if (found := self.gradients.pop(name, None)) is not None:
                    gradient.copy_(take_part(found, parts) if parts else found)
                self._transfer([(gradient, stage) for stage in stages], [])
            elif self._comm.rank in stages:
                self._transfer([], [(gradient, self._last)])
                roots.append(self._own(name))
                gradients.append(gradient.to(roots[-1].device))
        if roots:
            with plain():
                _WithGradients.apply(gradients, *roots).backward()  # type: ignore[no-untyped-call,unused-ignore]

    def _transfer(self, sends: Sequence[Message], receives: Sequence[Message]) -> None:
        if on_device := self._plan.stage_messages.on_device:
            on_device.transport.exchange(sends, receives).wait()
            return
        for tensor, stage in sends:
            self._comm.send(_bytes(tensor), stage, _VALUES)
        for tensor, stage in receives:
            self._comm.recv(_bytes(tensor), stage, _VALUES)

    def close(self) -> None:
        """All ranks."""
        self._comm.close()


class _WithGradients(torch.autograd.Function):
    """A number with these gradients; the values of the parameters are not needed."""

    @staticmethod
    def forward(ctx: Any, gradients: Sequence[torch.Tensor], *_: torch.Tensor) -> torch.Tensor:
        ctx.gradients = gradients
        return gradients[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        refuse_second_derivative("a gradient from another stage", "differentiate inside a block of the model")
        return None, *ctx.gradients


class _Lender:
    """Answers the last stage during one step, whenever this thread waits."""

    def __init__(self, comm: Communicator, last: int, values: Callable[[int], np.ndarray]) -> None:
        self._comm, self._last, self._values = comm, last, values
        self._asked = np.zeros(1, np.int64)
        self._request: Request | None = comm.irecv(self._asked, last, _ASK)
        self._sending: list[tuple[Request, np.ndarray]] = []
        self._thread, self._is_cancelled, self._is_at_work = threading.current_thread(), False, False
        WHILE_WAITING.append(self._work)

    def _work(self) -> bool:
        if self._is_at_work or threading.current_thread() is not self._thread:
            return False
        self._is_at_work = True
        try:
            self._sending = [(request, sent) for request, sent in self._sending if not request.test()]
            if self._request is None or not self._request.test():
                return False
            self._answer(int(self._asked[0]))
            return True
        finally:
            self._is_at_work = False

    def _answer(self, number: int) -> None:
        if number == _NO_MORE:
            self._request = None
            WHILE_WAITING.remove(self._work)
            return
        if not self._is_cancelled:
            self._send(np.ones(1, np.uint8), _ANSWER)
            self._send(self._values(number), _VALUES)
        self._request = self._comm.irecv(self._asked, self._last, _ASK)

    def _send(self, array: np.ndarray, tag: int) -> None:
        self._sending.append((self._comm.isend(array, self._last, tag), array))

    def finish(self) -> None:
        """Answer until nothing more will be asked."""
        self._work()
        Backoff().until(lambda: self._request is None)
        for request, _ in self._sending:
            request.wait()

    def cancel(self) -> None:
        """After an exception: if the last stage asks, it raises CommunicationError."""
        if self._request is not None:
            self._is_cancelled = True
            self._send(np.zeros(1, np.uint8), _ANSWER)


def _bytes(tensor: torch.Tensor) -> np.ndarray:
    """The memory of a contiguous tensor on the host; a copy of any other."""
    return tensor.contiguous().view(-1).view(torch.uint8).numpy()
