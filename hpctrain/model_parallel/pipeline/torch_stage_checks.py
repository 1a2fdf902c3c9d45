"""Detects layers that would silently compute other numbers in a pipeline than on one rank.

These are random layers that are not keyed by sample and, because a pipeline makes one pass for each micro-batch, layers
that change a buffer in each pass and layers whose output for a sample depends on the other samples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import chain
from typing import Any, NoReturn

import torch
from torch.utils.hooks import RemovableHandle

from hpctrain.errors import ModelError, is_out_of_memory
from hpctrain.model_parallel.checks.torch_trial_precision import BFLOAT16, FLOAT32, TF32
from hpctrain.model_parallel.parts.torch_user_hooks import hooks_called_by
from hpctrain.model_parallel.pipeline.torch_module_chunk import ModuleChunk, trial_passes
from hpctrain.nn.torch_dropout import key_dropout
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase, NormBase
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged


def refuse_changing(
    chunk: torch.nn.Module, names: Mapping[torch.nn.Module, str], allowed: Sequence[torch.Tensor]
) -> None:
    """Make training passes raise ModelError if each pass changes a buffer that is not `allowed` to change.

    Buffers that are created in the first pass and then stay unchanged, such as a table of positions, are allowed.
    `names`: of the modules in `chunk`, as in the whole model.
    """
    before: list[tuple[torch.nn.Module, str, torch.Tensor, int]] = []
    exempt = {*map(id, allowed)}
    # changed buffers, with their values after the last pass
    changed: dict[tuple[torch.nn.Module, str], torch.Tensor] = {}

    def remember(module: torch.nn.Module, _: Any) -> None:
        is_training = module.training and torch.is_grad_enabled()
        before[:] = [
            (its, name, buffer, buffer._version)
            for its in (names if is_training else ())
            for name, buffer in its._buffers.items()
            if buffer is not None and id(buffer) not in exempt
        ]

    def compare(*_: Any) -> None:
        for module, name, buffer, version in before:
            now = module._buffers.get(name)
            if now is None or (now is buffer and now._version == version):
                continue
            last = changed.get((module, name))
            if last is not None and last.shape == now.shape and not torch.equal(last, now):
                raise ModelError(
                    f'the layer "{names[module]}" ({type(module).__name__}) changes its buffer "{name}" in each '
                    "forward pass, and a pipeline makes one pass for each micro-batch, so it would not give the "
                    "result of one rank: use a layer without such a buffer (weight_norm instead of spectral_norm), or "
                    "change the buffer in your loop"
                )
            changed[module, name] = now.detach().clone()

    chunk.register_forward_pre_hook(remember)
    chunk.register_forward_hook(compare)


def refuse_mixing(chunk: ModuleChunk) -> None:
    """Have the first pass of training raise ModelError if the output of `chunk` for a sample depends on other samples.

    Hooks that only look at activations do not see the passes of this check.
    """
    module, forward = chunk.module, chunk.forward
    changing: set[int] = set()  # hooks that return something

    def noting(hook: Callable[..., Any], _: bool, *given: Any) -> Any:
        if (result := hook(*given)) is not None:
            changing.add(id(hook))
        return result

    def if_changing(hook: Callable[..., Any], _: bool, *given: Any) -> Any:
        return hook(*given) if id(hook) in changing else None

    def first_pass(x: Any) -> Any:
        some = each_tensor(x, lambda tensor: tensor[:2].detach().clone())
        first = next(tensors_in(some))
        if not torch.is_grad_enabled() or len(first) < 2 or torch.equal(first[0], first[1]):
            return forward(x)
        del chunk.forward
        with trial_passes(), hooks_called_by(noting, module.modules()):
            result = forward(x)
        with hooks_called_by(if_changing, module.modules()), trial_passes(), forked_random(some), torch.no_grad():
            compare(some, chunk.inputs)
            if torch.is_autocast_enabled(first.device.type):  # its rounding would hide a slight dependence
                with torch.autocast(first.device.type, enabled=False):
                    compare(some, chunk.inputs)
        return result

    def compare(some: Any, inputs: Any) -> None:
        with unchanged(module), unchanged(chunk):
            for training in (False, True):
                set_mode(module, training=training)
                before, outputs = random_state(some), list[Any]()
                with tolerating_errors():  # the module may not support a batch of one
                    for number in (2, 1):
                        key_dropout(module, 0, torch.arange(number))
                        chunk.inputs, x = each_tensor([inputs, some], partial(_first_samples, number))
                        outputs.append(forward(x))
                    if torch.equal(before, random_state(some)):  # otherwise the pass itself names the layer
                        check_alone(module, *outputs)

    chunk.forward = first_pass


def _first_samples(number: int, tensor: torch.Tensor) -> torch.Tensor:
    return tensor[:number].clone()


def batch_norms(module: torch.nn.Module) -> Mapping[str, NormBase]:
    """The layers that, in training mode, use or keep statistics of a batch, by name."""
    return {
        name: layer
        for name, layer in module.named_modules()
        if isinstance(layer, BatchNormBase) or (isinstance(layer, NormBase) and layer.track_running_stats)
    }


def refuse_statistics(norms: Mapping[str, NormBase]) -> None:
    """Raise ModelError if one of these `batch_norms` would compute statistics."""
    for name, layer in norms.items():
        if layer.training or layer.running_mean is None:
            frozen = ", or keep it in evaluation mode: call its eval() after each train()"
            raise ModelError(
                f'the layer "{name}" ({type(layer).__name__}) normalises over the samples of a micro-batch, so a '
                "pipeline would not give the result of one rank: use GroupNorm or LayerNorm instead"
                f"{frozen * (layer.running_mean is not None)}"
            )


def set_mode(module: torch.nn.Module, *, training: bool) -> None:
    """For a trial pass. Layers with running statistics use them, because a pipeline computes them in no other way."""
    module.train(training)
    for layer in module.modules():
        if isinstance(layer, NormBase) and layer.track_running_stats:
            layer.training = False


def rounding_in(module: torch.nn.Module, least: float = FLOAT32.largest) -> float:
    """Return how much the module's results may differ between batch sizes, for which a GPU takes other kernels.

    The dtype of the results does not tell: they may be float32 sums of products in 16 bits, or in TF32.
    """
    with plain():
        weights = [weight for weight in module.parameters() if weight.is_floating_point()]
        is_on_gpu = any(weight.is_cuda for weight in weights)
        if torch.is_autocast_enabled("cuda" if is_on_gpu else "cpu") or any(weight.itemsize == 2 for weight in weights):
            return BFLOAT16.largest
    return TF32.largest if is_on_gpu else least  # cuDNN uses TF32 by default


def check_alone(module: torch.nn.Module, together: Any, alone: Any) -> None:
    """Raise ModelError if the module's outputs for a sample `alone` differ from those `together` with others."""
    kind = type(module).__name__
    for its, own in zip(tensors_in(together), tensors_in(alone), strict=False):
        is_of_samples = its.ndim and len(its) > 1 and own.shape == its[:1].shape
        if is_of_samples and not are_alike(own, its[:1], rounding_in(module, 1e-3), among=its):
            raise ModelError(
                f"the output of the {kind} for a sample depends on other samples of the batch, so a pipeline, which "
                "computes a few at a time, would not give the result of one rank. Keep samples on the first axis, and "
                "do not average over them: normalise each sample separately, like LayerNorm"
            )


def are_alike(own: Any, expected: Any, rounding: float = FLOAT32.largest, among: Any = None) -> bool:
    """Whether two results consist of the same tensors, up to rounding relative to the largest element of each.

    `among`: the result for more samples, if its elements count too.
    """
    tensors = [[*tensors_in(its)] for its in (own, expected, expected if among is None else among)]
    return len(tensors[0]) == len(tensors[1]) and all(map(partial(_is_alike, rounding), *tensors))


def _is_alike(rounding: float, own: torch.Tensor, expected: torch.Tensor, among: torch.Tensor) -> bool:
    if (own.shape, own.dtype) != (expected.shape, expected.dtype):
        return False
    if torch.equal(own, expected) or not (own.is_floating_point() or own.is_complex()):
        return torch.equal(own, expected)
    rounding = max(rounding, BFLOAT16.largest) if own.itemsize == 2 else rounding
    largest = float(among.abs().nan_to_num(posinf=0.0).max())
    return torch.allclose(own, expected, rtol=rounding, atol=rounding * largest, equal_nan=True)


def used_for(results: Any, tensors: Sequence[torch.Tensor]) -> set[torch.Tensor]:
    """Those from which these results are computed; none if reentrant checkpoints do not show it."""
    sums = [its.abs().sum() for its in tensors_in(results) if its.requires_grad]
    try:
        gradients = torch.autograd.grad(sums, tensors, allow_unused=True) if sums else []
    except RuntimeError as error:
        if "use_reentrant" not in str(error):
            raise
        return set()
    return {its for its, gradient in zip(tensors, gradients, strict=False) if gradient is not None}


@contextmanager
def tolerating_errors() -> Iterator[None]:
    """Context for layers that may get what they do not support: only ModelError leaves it, and a lack of memory."""
    try:
        yield
    except ModelError:
        raise
    except Exception as error:
        if is_out_of_memory(error):
            raise


def _watch(module: torch.nn.Module, has_drawn: Callable[[Any], None]) -> list[RemovableHandle]:
    """Call `has_drawn(inputs)` after each forward pass that has used random numbers."""
    before: list[torch.Tensor] = []

    def remember(module: torch.nn.Module, inputs: Any) -> None:
        before.append(random_state(inputs))

    def compare(module: torch.nn.Module, inputs: Any, outputs: Any) -> None:
        if not torch.equal(before.pop(), random_state(inputs)):
            has_drawn(inputs)

    return [module.register_forward_pre_hook(remember), module.register_forward_hook(compare)]


def random_state(inputs: Any) -> torch.Tensor:
    """The state of the random generators of the CPU and, if inputs are on a GPU, of this GPU."""
    return torch.cat([torch.default_generator.get_state(), *map(torch.cuda.get_rng_state, _gpus(inputs))])


def forked_random(inputs: Any) -> AbstractContextManager[object]:
    """Context after which `random_state` is that of before."""
    return torch.random.fork_rng(_gpus(inputs))


def _gpus(inputs: Any) -> list[torch.device]:
    return [*{tensor.device for tensor in tensors_in(inputs) if tensor.is_cuda}]


@torch.no_grad()
def refuse_random(names: Mapping[torch.nn.Module, str], compute: Callable[[], object], inputs: Any) -> NoReturn:
    """Raise ModelError for the innermost of these modules that uses random numbers; `compute` calls them again."""
    watches = [
        _watch(module, partial(_refuse, f'"{name}" ({type(module).__name__})')) for module, name in names.items()
    ]
    try:
        compute()
    finally:
        for handle in chain.from_iterable(watches):
            handle.remove()
    _refuse("of one of its functions", inputs)


def _refuse(layer: str, inputs: Any) -> NoReturn:
    raise ModelError(
        f"the layer {layer} uses random numbers that are not keyed by sample, so a pipeline would not give "
        "the result of one rank: use torch.nn.Dropout, with samples on the first axis of its input, or set "
        "the dropout of this layer to 0"
    )
