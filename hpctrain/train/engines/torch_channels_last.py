"""`training.channels_last`: the memory format in which oneDNN and tensor cores need not reorder images.

The choice follows from shapes, not from timings, so a job always rounds in the same way.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.job.settings import Parallel, Training
from hpctrain.layout.mesh import Mesh
from hpctrain.nn.torch_dropout import key_dropout
from hpctrain.run.tf32 import using_tf32
from hpctrain.torch_support.tracing.torch_init_recorder import RECORDER
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged

TRIAL_SAMPLES = 2
_FEWEST_SAMPLES = 2 * TRIAL_SAMPLES  # of a pass, so that the trial in float32 fits where a pass in 16 bits does
_WEIGHTS_PER_OUTPUT = 2  # with more, reordering the weights costs more than the images save
_ROUNDING = 1e-3  # of the norm of the outputs
_ROUNDING_OF_GRADIENTS = 2e-2  # rounding flips some ReLUs: those of a new ResNet-50 differ by 2e-3, its outputs by 3e-5


def choose_memory_format(
    module: torch.nn.Module,
    example: Callable[[], Any],
    device: torch.device,
    training: Training,
    parallel: Parallel,
    mesh: Mesh,
) -> bool:
    """Convert the module's 2-D convolutions if that is faster and changes only the rounding; returns whether it has.

    `example` returns inputs of `TRIAL_SAMPLES` samples, and `device` is where the module will train. Call it before an
    optimizer has state.
    """
    layers = _convolutions(module)
    num_samples = (training.batch_per_rank or training.batch_size // mesh.size) // training.accumulate
    is_plain = mesh.axes["data"] == mesh.size and not training.reproducible
    is_in_order = parallel.compression != "none"  # most compressors depend on the order of the numbers
    if not (layers and training.channels_last and is_plain) or is_in_order or num_samples < _FEWEST_SAMPLES:
        return False
    uses_tensor_cores = training.precision != "full" or training.tf32 is not False
    if not _may_gain(module) or (device.type == "cuda" and not uses_tensor_cores):
        return False
    try:
        with generators_kept():
            inputs = each_tensor(example(), lambda tensor: tensor.to(layers[0].weight.device))
        expected, num_outputs = _trial(module, inputs)
        num_weights = sum(layer.weight.numel() for layer in layers)
        if num_weights > _WEIGHTS_PER_OUTPUT * num_outputs / TRIAL_SAMPLES * num_samples:
            return False
        set_memory_format(module, torch.channels_last)
        found, _ = _trial(module, inputs)
        bounds = [_ROUNDING] * (len(found) - 1) + [_ROUNDING_OF_GRADIENTS]
        if all(
            (new - old).norm() <= bound * old.norm() for new, old, bound in zip(found, expected, bounds, strict=True)
        ):
            return True
    except Exception:  # usually of x.view(); a model that fails in any format does so again in its first step
        pass
    set_memory_format(module, torch.contiguous_format)
    return False


def set_memory_format(module: torch.nn.Module, memory_format: torch.memory_format) -> None:
    """Of the weights of convolutions, whose outputs then have it too."""
    for layer in _convolutions(module):
        layer.weight.data = layer.weight.data.clone(memory_format=memory_format)


def _convolutions(module: torch.nn.Module) -> list[Any]:
    kinds = torch.nn.Conv2d, torch.nn.ConvTranspose2d
    return [layer for layer in module.modules() if isinstance(layer, kinds) and "weight" in layer._parameters]


def _may_gain(module: torch.nn.Module) -> bool:
    """Not if the user has chosen a format, or weights have no memory yet; InstanceNorm2d copies images back."""
    are_usual = all(
        not hasattr(weights, RECORDER) and weights.dtype == torch.float32 and weights.is_contiguous()
        for weights in module.parameters()
    )
    return are_usual and not any(isinstance(layer, torch.nn.InstanceNorm2d) for layer in module.modules())


def _trial(module: torch.nn.Module, inputs: Any) -> tuple[list[torch.Tensor], int]:
    """Outputs in training and in evaluation, and norms of gradients; and how many numbers convolutions return.

    They differ between formats if the model draws random numbers in the order of memory.
    """
    sizes: list[int] = []

    def compute() -> list[torch.Tensor]:
        outputs = call_with(module, each_tensor(inputs, torch.clone))
        return [tensor for tensor in tensors_in(outputs) if tensor.is_floating_point()]

    with generators_kept(), using_tf32(False), unchanged(module) as restore:  # which also removes the hooks
        with torch.no_grad():
            module.eval()
            evaluated = compute()
        restore()
        for layer in _convolutions(module):
            layer.register_forward_hook(lambda _, __, images: sizes.append(images.numel()))
        key_dropout(module, 0, torch.arange(TRIAL_SAMPLES))
        outputs = compute()
        loss = torch.stack([(tensor - 1).square().sum() for tensor in outputs]).sum()
        trained = [weights for weights in module.parameters() if weights.requires_grad]
        gradients = torch.autograd.grad(loss, trained, materialize_grads=True)
    norms = torch.stack([gradient.norm() for gradient in gradients])
    return [*evaluated, *(tensor.detach() for tensor in outputs), norms], sum(sizes)
