"""`BackwardPasses`: follows autograd through the backward passes of a torch module, gradient by gradient."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from types import FrameType
from typing import Any, Protocol

import torch
from torch.autograd.graph import get_gradient_edge

from hpctrain.base.composing import unless_idle
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.gradients.torch_gradient_graph import attach_graphs
from hpctrain.parallel.adapters.gradients.torch_gradient_hooks import GradientHooks
from hpctrain.parallel.adapters.torch_buckets import TorchBuckets
from hpctrain.parallel.adapters.torch_parameters import (
    ParameterPlace,
)
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import GRADIENT_OBSERVERS, BackwardHooks, LoopGradients
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.torch_paused_hooks import PausedHooks

_BATCH_BYTES = 2**18  # of gradients that a CPU copies together: they and their places stay in a core's cache


class TorchLoopGradients(LoopGradients, Protocol):
    """`LoopGradients` that take turns with autograd as each `p.grad`.

    Attributes:
        is_shown: whether the loop is running, and not a pass or a step.
        is_beginning: whether a pass is still dealing with the gradients of earlier ones.
    """

    is_shown: bool
    is_beginning: bool

    @property
    def has_earlier(self) -> bool:
        """Whether means of earlier passes will be added to the next ones."""

    @property
    def has_other_passes(self) -> bool:
        """Whether the step has other passes than those that are averaged now, which may compute other gradients."""

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Register hooks that run before autograd adds to each `p.grad`. Returns their handles."""


class BackwardPasses:
    """Moves the gradients into their gradient buffers while autograd computes them.

    Small gradients wait until their bucket is full, or until enough are waiting, and are then copied by one kernel.

    The first pass of a step needs a hook for each parameter to do that, and the last pass to send the buckets that are
    full. The passes between them need none, and run in this object as a context.

    Attributes:
        nodes: of autograd, which add to each `p.grad`.
        typed, user_hooks: the gradients that a user's loop sees, and its hooks of parameters, if there are any.
        replicas: those that differentiate gradients together, if the loop may.
        graphs: the gradients of backward(create_graph=True).
        has_graphs: whether there were any.
        learns_parts: see `Trainable`.
        in_parts: the buckets with gradients that come in several parts; they are sent after backward.
        is_partial: whether the last pass was that of a reentrant checkpoint, for some layers only.
        has_raised: whether a pass or a step has raised, and other ranks do not know it yet.
    """

    def __init__(self, weights: TorchBuckets, plan: Plan) -> None:
        self._parameters, self._places, self._gradients = weights.parameters, weights.places, weights.gradients
        self._on_demand = plan.weight_sync.on_demand
        self.nodes: list[Any] = []
        self.typed: TorchLoopGradients | None = None
        self.user_hooks: GradientHooks | None = None
        self.replicas: Group | None = None
        self.graphs: dict[torch.Tensor, torch.Tensor] = {}
        self.has_graphs = self.is_partial = self.has_raised = False
        # Reentrant checkpoints may compute a gradient in several parts. The first pass on a transport shows which do.
        self.learns_parts = plan.transport is not None and not plan.gradient_sync.temporary_buffers
        self._computed: set[torch.Tensor] = set()  # in that pass
        self.in_parts: set[int] = set()
        self._num_in_bucket = [len(slots) for slots in weights.cuts]
        self._missing: list[int] = []  # for each bucket, number of gradients that the current pass has not computed yet
        self._left: set[int] = set()  # buckets that are already being summed in this pass
        self._dropping = threading.RLock()
        self._pass: weakref.ref[Any] | None = None  # called by autograd at the end of a pass
        self._idle_task = -1  # a task of autograd that computes no further gradient of this model
        self._handles: list[Any] = []  # of the hook of each parameter
        self._paused = PausedHooks()
        self._is_in_middle_pass = False
        self._close = unless_idle(self._gradients.close)
        self._waiting: list[ParameterPlace] = []  # whose gradients are computed, but not moved yet
        self._waiting_bytes = 0
        self._batch_bytes = 0
        # Autograd has a thread for each device, which must not move the gradients of another.
        is_on_one_device = len({bucket.gradient_buffer.device for bucket in weights.buckets}) == 1
        if self._gradients.moves_in_batches and is_on_one_device:
            self._batch_bytes = plan.bucket_bytes if plan.is_on_device else min(plan.bucket_bytes, _BATCH_BYTES)
        itemsizes = [bucket.gradient_buffer.itemsize for bucket in weights.buckets]
        self._sizes = [(place.stop - place.start) * itemsizes[place.bucket] for place in self._places]

    def watch(self, hooks: BackwardHooks) -> list[Any]:
        """Call `hooks` in each pass from now on. Returns the handles of autograd's hooks."""
        self._hooks = hooks
        # Hooks must not refer to the model: the garbage collector does not see references held by autograd.
        here = weakref.ref(self)

        def on_gradient(number: int, *_: object) -> None:
            if (passes := here()) is None or (passes.typed and passes.typed.is_shown):
                return
            with plain():
                place = passes._places[number]
                if place.parameter.grad is None:
                    return
                if passes._is_in_middle_pass:
                    passes._take_in_middle_pass(place)
                    return
                if passes._pass is None:
                    passes._begin_pass(place.parameter)
                if passes.learns_parts or GRADIENT_OBSERVERS or place.bucket in passes._left or torch.is_grad_enabled():
                    passes._inspect(place)
                passes._waiting.append(place)
                passes._waiting_bytes += passes._sizes[number]
                passes._missing[place.bucket] -= 1
                if passes._missing[place.bucket] == 0:
                    passes._fill(place.bucket)
                elif passes._waiting_bytes >= passes._batch_bytes:
                    passes._move_waiting()

        with plain():  # needed for parameters whose values are not on this rank
            self.nodes = [get_gradient_edge(its).node for its in self._parameters]  # keeps autograd's nodes alive
        self._handles = [node.register_hook(partial(on_gradient, number)) for number, node in enumerate(self.nodes)]
        return [*self._handles, *self._gradients.watch(self.nodes)]

    def __enter__(self) -> None:
        """Begin a middle pass: one that sends nothing, in which autograd adds to the gradient buffers by itself.

        Only parameters without a gradient keep their hook, which moves their first gradient into its buffer.
        """
        with plain():
            have_gradient = [parameter.grad is not None for parameter in self._parameters]
        self._paused.pause(compress(self._handles, have_gradient))
        self._is_in_middle_pass = True

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """End a middle pass."""
        self._is_in_middle_pass = False
        self._paused.resume()
        if kind is None:
            self._hooks.end()
        else:
            self._discard_gradients()

    def is_in_pass(self) -> bool:
        """Before the first gradient, autograd is asked whether there will be one."""
        task = internals.graph_task_id()
        if task != -1 and self._pass is not None:
            return True
        if task in (-1, self._idle_task) or (self.typed and self.typed.is_beginning):
            return False
        with suppress(RuntimeError):  # raised in torch.autograd.grad, which adds to no `p.grad`
            if any(map(internals.will_execute, self.nodes)):
                return True
        self._idle_task = task
        return False

    def _take_in_middle_pass(self, place: ParameterPlace) -> None:
        for observe in GRADIENT_OBSERVERS:
            observe(place.parameter)
        self._gradients.move([place])

    def _inspect(self, place: ParameterPlace) -> None:
        """What only some passes need: gradients with graphs, gradients in several parts, and observers."""
        parameter = place.parameter
        if torch.is_grad_enabled() and (gradient := parameter.grad) is not None and gradient.requires_grad:
            if self.replicas is None:
                raise ModelError(
                    "backward(create_graph=True) needs whole gradients in full precision on each rank, which these "
                    "settings do not give: use torch.autograd.grad(loss, parameters, create_graph=True)"
                )
            self.graphs[parameter] = gradient
        if place.bucket in self._left:
            parameter.grad = None
            raise ModelError(
                "backward() computes the gradient of a layer in several parts, but the first part has already been "
                "sent: if the model calls torch.utils.checkpoint, use use_reentrant=False"
            )
        if self.learns_parts:
            if parameter in self._computed:
                self.in_parts.add(place.bucket)
            self._computed.add(parameter)
        for observe in GRADIENT_OBSERVERS:
            observe(parameter)

    def _move_waiting(self) -> None:
        waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
        self._gradients.move(waiting)

    def _fill(self, bucket: int) -> None:
        """This pass has computed all gradients of a bucket."""
        self._move_waiting()
        if self._close:
            self._close(bucket)
        if self._on_demand:
            self._on_demand.drop(bucket)
        if self._hooks.filled(bucket):
            self._left.add(bucket)

    def _begin_pass(self, parameter: torch.Tensor) -> None:
        """`parameter` has got the first gradient of a new pass."""
        gradient, parameter.grad = parameter.grad, None
        self.is_partial = _is_in_checkpoint()
        try:
            self._hooks.begin()
        except ModelError:
            if not self.is_partial:
                raise
            raise ModelError(
                "all layers are in torch.utils.checkpoint(use_reentrant=True), which makes a separate backward "
                "pass for each call: use use_reentrant=False"
            ) from None
        finally:
            parameter.grad = gradient
        if self.user_hooks and not self.user_hooks.terms.of_micro_batches:
            self.user_hooks.wrap(ran=parameter)
        self._missing, self._left, self.graphs = [*self._num_in_bucket], set(), {}
        self._computed.clear()
        end = partial(self._end_pass)
        self._pass = weakref.ref(end, partial(_on_dropped, weakref.ref(self)))
        internals.queue_callback(end)

    def _end_pass(self) -> None:
        if self._waiting:
            with plain():
                self._move_waiting()
        self._pass, self.learns_parts = None, False
        self._idle_task = internals.graph_task_id()
        if self._close:
            self._close_buckets()
        if self._on_demand:
            self._on_demand.end_pass()
        graphs, self.graphs = self.graphs, {}
        self._hooks.end()
        if graphs and self.replicas:
            attach_graphs(self._parameters, graphs, self.replicas)
            self.has_graphs = True

    def _close_buckets(self) -> None:
        with plain():
            for number, missing in enumerate(self._missing):
                if missing:
                    self._gradients.close(number)

    def end_failed_pass(self) -> None:
        """On a GPU, autograd's thread may discard its callback only after the exception has reached the loop."""
        if self._pass is not None and internals.graph_task_id() == -1:
            self._drop_pass(self._pass)

    def _drop_pass(self, failed: weakref.ref[Any] | None) -> None:
        """The pass raised an exception: discard its gradients, and those of earlier passes in this step. Any thread."""
        with self._dropping:
            if failed is None or failed is not self._pass:
                return
            self._pass, self._waiting, self._waiting_bytes = None, [], 0
            self._close_buckets()
            self._discard_gradients()

    def _discard_gradients(self) -> None:
        self.has_raised = True
        with plain():
            self._gradients.forget()
        self._hooks.raised()


def _on_dropped(passes: weakref.ref[BackwardPasses], dropped: weakref.ref[Any]) -> None:
    """Called if autograd discards the callback for the end of a pass."""
    if (alive := passes()) is not None:
        alive._drop_pass(dropped)


def _is_in_checkpoint() -> bool:
    """Whether the current backward pass is that of a reentrant checkpoint, inside the user's pass."""
    code = internals.checkpoint_code
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not code:  # `walk_stack` would compute the line of each frame
        frame = frame.f_back
    return frame is not None
