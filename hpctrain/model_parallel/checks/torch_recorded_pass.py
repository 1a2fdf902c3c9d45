"""Records a pass of a torch module, layer by layer, to compare the results of one process and several ranks.

Activations are kept on the host: a GPU may only have room for its part of them, or for those of one block.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from math import floor, log2, sqrt
from typing import Any

import torch

from hpctrain.errors import ModelError, is_out_of_memory
from hpctrain.model_parallel.checks.torch_trial_precision import FLOAT64, keeping_precision
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import refuses_saving_hooks
from hpctrain.torch_support.torch_lost_hooks import MAY_LOSE_HOOKS
from hpctrain.torch_support.tracing.torch_deferred_init import is_stand_in
from hpctrain.torch_support.tracing.torch_pytree import tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged


@dataclass
class LayerCall:
    """A call of a layer: its name, and its first input and output tensors."""

    name: str
    inputs: torch.Tensor | None
    outputs: torch.Tensor | None = None


@dataclass
class RecordedPass:
    """A forward and a backward pass.

    Attributes:
        calls: of layers, in the order in which they begin.
        ended: their numbers, in the order in which they end.
        outputs: of the module.
        gradients: by the names of parameters.
        input_gradients: of the tensors that were asked for; None if the outputs do not depend on one.
        buffers: by name, after the pass.
        drawing: names of layers that use random numbers themselves, such as dropout inside a function.
        has_forward_mode: whether a layer is called under forward-mode differentiation, such as `torch.func.jvp`.
        error: raised by a layer.
        rounding: the relative difference from an equal pass that its precision explains.
    """

    calls: list[LayerCall] = field(default_factory=list)
    ended: list[int] = field(default_factory=list)
    outputs: list[torch.Tensor] = field(default_factory=list)
    gradients: dict[str, torch.Tensor] = field(default_factory=dict)
    input_gradients: Sequence[torch.Tensor | None] = ()
    buffers: dict[str, torch.Tensor] = field(default_factory=dict)
    drawing: set[str] = field(default_factory=set)
    has_forward_mode: bool = False
    error: Exception | None = None
    rounding: float = FLOAT64.typical


Directions = Callable[[int, torch.Tensor], torch.Tensor]
"""Returns the gradient of an output, given its number and the output: random, so that no result is 0 by chance."""

Keep = Callable[[str, torch.Tensor], torch.Tensor]
"""From the name of a parameter and its gradient to what is to be kept of it."""


def record_pass(
    model: torch.nn.Module,
    forward: Callable[[], Any],
    directions: Directions = lambda _, output: torch.randn_like(output, memory_format=torch.contiguous_format),
    keep: Keep = lambda _, gradient: gradient,
    leaves: Sequence[torch.Tensor] = (),
    rounding: float = FLOAT64.typical,
    unrecorded: Collection[str] = (),
    *,
    saves_on_host: bool = not MAY_LOSE_HOOKS,
) -> RecordedPass:
    """Make a pass in training mode, always with the same random numbers. Changes nothing.

    `forward` runs the model, and returns its outputs. `leaves`: inputs of it whose gradients are recorded too.
    `rounding`: that of the trial; the default is for `in_64_bits`. `unrecorded`: names of layers.
    """
    seen, handles = RecordedPass(rounding=rounding), []  # the hooks of layers are removed by `unchanged`
    running: list[int] = []
    random = [torch.empty(0)]

    def look_for_draws() -> None:
        before, random[0] = random[0], torch.get_rng_state()
        if running and not torch.equal(before, random[0]):
            seen.drawing.add(seen.calls[running[-1]].name)

    def begin(name: str, _: Any, args: Any, kwargs: Any) -> None:
        look_for_draws()
        seen.has_forward_mode |= internals.forward_ad._current_level >= 0
        running.append(len(seen.calls))
        seen.calls.append(LayerCall(name, first_tensor((args, kwargs))))

    def end(_: Any, __: Any, outputs: Any) -> None:
        look_for_draws()
        seen.ended.append(running.pop())
        seen.calls[seen.ended[-1]].outputs = first_tensor(outputs)

    device = next(model.parameters()).device
    random_states = torch.random.fork_rng([device] if device.type == "cuda" else [])
    saves_on_host = saves_on_host and device.type == "cuda"
    try:
        with unchanged(model), random_states, keeping_precision(rounding):
            for name, layer in model.named_modules():
                if name in unrecorded:
                    continue
                layer.register_forward_pre_hook(partial(begin, name), with_kwargs=True)
                layer.register_forward_hook(end)
            torch.manual_seed(0)
            model.train()
            with torch.autograd.graph.saved_tensors_hooks(_to_host, _from_host) if saves_on_host else nullcontext():
                outputs = list(tensors_in(forward()))
            seen.outputs = [its.detach() for its in outputs]
            torch.manual_seed(0)
            named = {name: its for name, its in model.named_parameters() if its.requires_grad}
            losses = [(its * directions(at, its)).sum() for at, its in enumerate(outputs) if its.requires_grad]
            kept: dict[str, torch.Tensor] = {}

            def take(name: str, gradient: torch.Tensor | None) -> torch.Tensor | None:
                """Keep a gradient, and replace it by one number: autograd would keep all gradients until the end."""
                if gradient is None:  # from the backward pass of a Function
                    return None
                kept[name] = keep(name, gradient)
                return gradient.new_zeros(()).expand_as(gradient)

            for name, parameter in named.items():
                handles.append(parameter.register_hook(partial(take, name)))  # type: ignore[no-untyped-call]
            if losses:
                with torch.autocast(device.type, enabled=False):
                    found = torch.autograd.grad(losses, [*leaves, *named.values()], allow_unused=True)
                seen.input_gradients = found[: len(leaves)]
                for name, gradient in zip(named, found[len(leaves) :], strict=True):
                    if gradient is not None and name not in kept:  # see torch_lost_hooks.py
                        take(name, gradient)
            seen.gradients = {name: kept[name] for name in named if name in kept}
            seen.buffers = {name: buffer.detach().clone() for name, buffer in model.named_buffers()}
    except ModelError:
        raise
    except Exception as error:  # layers may raise any error for unsupported shapes
        if is_out_of_memory(error):
            raise
        seen.error = error
    finally:
        for handle in handles:
            handle.remove()
    if saves_on_host and refuses_saving_hooks(seen.error):
        return record_pass(model, forward, directions, keep, leaves, rounding, unrecorded, saves_on_host=False)
    return seen


def _to_host(x: torch.Tensor) -> Any:
    """Weights and expanded tensors stay, since a copy would free nothing."""
    with internals.DisableTorchFunction():
        is_plain = type(x) is torch.Tensor and x.layout == torch.strided and not x.is_nested and x.is_cuda
        if not is_plain or isinstance(x._base, torch.nn.Parameter) or 0 in x.stride():
            return x.detach() if x.grad_fn else x  # an output would keep its own node alive
        return x.detach().cpu(), x.stride(), x.device


def _from_host(saved: Any) -> Any:
    """Kernels of attention need the former strides."""
    if torch.is_tensor(saved):
        return saved
    values, strides, device = saved
    with internals.DisableTorchFunction():
        return torch.empty_strided(values.shape, strides, dtype=values.dtype, device=device).copy_(values)


@contextmanager
def in_general_position(model: torch.nn.Module) -> Iterator[None]:
    """Inside this context, parameters with equal values get random ones, and matrices keep the scale of their results.

    Leave it with the whole module.
    """
    before: list[tuple[torch.nn.Parameter, torch.Tensor]] = []
    enlarged: list[tuple[torch.nn.Parameter, float]] = []
    random = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            if not parameter.is_floating_point() or not parameter.numel() or is_stand_in(parameter):
                continue
            numbers = parameter.flatten()
            if bool((numbers == numbers[0]).all()):
                before.append((parameter, parameter.clone()))
                parameter.add_(0.1 * torch.randn(parameter.shape, generator=random).to(parameter))
            elif parameter.dim() > 1 and 0 < (size := typical(parameter) * parameter[0].numel() ** 0.5) < 1:
                enlarged.append((parameter, 2.0 ** -floor(log2(size))))  # scaling by a power of 2 is exact
                parameter.mul_(enlarged[-1][1])
    try:
        yield
    finally:
        with torch.no_grad():
            for parameter, value in before:
                parameter.copy_(value)
            for parameter, factor in enlarged:
                parameter.div_(factor)


_SUMS = 64
"""Number of sums that replace a long dim."""

_AT_ONCE = 256
"""Number of elements of a long dim that are summed at a time: few, so that no copy of a whole weight is needed."""


def condensed(tensor: torch.Tensor) -> torch.Tensor:
    """A few sums with random signs instead of each long dim. They differ about as much as the tensors differ.

    They are the count sketch of Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", 2002.
    """
    tensor = _at_least_32_bits(tensor)
    for dim, length in enumerate(tensor.shape):
        if length > _SUMS:
            random = torch.Generator().manual_seed(length)
            signs = (2 * torch.randint(2, (length,), generator=random) - 1).to(tensor)
            sums = torch.randint(_SUMS, (length,), generator=random).to(tensor.device)
            total = tensor.new_zeros([*tensor.shape[:dim], _SUMS, *tensor.shape[dim + 1 :]])
            signs, rows = signs.view(-1, *[1] * (tensor.dim() - 1)), tensor.movedim(dim, 0)
            for part in (slice(begin, begin + _AT_ONCE) for begin in range(0, length, _AT_ONCE)):
                total.index_add_(dim, sums[part], (rows[part] * signs[part]).movedim(0, dim))
            tensor = total / sqrt(length / _SUMS)
    return tensor


def is_same(
    own: torch.Tensor, expected: torch.Tensor, smallest: float = 0.0, rounding: float = FLOAT64.typical
) -> bool:
    """Whether two tensors agree up to `rounding`, relative to a typical element, or to `smallest`."""
    own = _at_least_32_bits(own)
    expected = _at_least_32_bits(expected).to(own.device)
    if own.shape != expected.shape or own.dtype != expected.dtype:
        return False
    if not expected.is_floating_point() and not expected.is_complex():
        return torch.equal(own, expected)
    if expected.is_complex():
        own, expected = torch.view_as_real(own), torch.view_as_real(expected)
    difference = own.nan_to_num() - expected.nan_to_num()
    return typical(difference) <= rounding * max(typical(expected), smallest)


def _at_least_32_bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor


def typical(tensor: torch.Tensor) -> float:
    """The size of a typical element."""
    return float(tensor.nan_to_num().double().square().mean()) ** 0.5 if tensor.numel() else 0.0


def first_tensor(value: Any) -> torch.Tensor | None:
    """The current value of the first of them. Under `vmap`, all samples: its wrapper is useless after the pass."""
    found = next(tensors_in(value), None)
    if found is None:
        return None
    values = torch.func.debug_unwrap(found.detach().clone())
    with internals.DisableTorchFunction(), internals.DisableFuncTorch():
        on_host = values.cpu() if values.is_cuda else values
    vars(on_host).update(vars(values))  # such as the rows of the domain axis
    return on_host
