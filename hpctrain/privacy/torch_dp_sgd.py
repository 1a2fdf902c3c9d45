"""DP-SGD (Abadi et al., "Deep learning with differential privacy", 2016) on the ranks of a data-parallel model.

Each rank clips the gradients of its samples, and adds one block of the noise to their sum. The result reaches the
weights in one ordinary backward pass, so the average over ranks has the noise once, with any exact strategy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.autograd.graph import get_gradient_edge

from hpctrain.arrays.global_generators import generators_kept, global_generators, seed_generator
from hpctrain.arrays.nest import map_arrays
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.errors import ModelError, NonFiniteLossError
from hpctrain.layout.blocks import block
from hpctrain.privacy.budget import PrivacyBudget
from hpctrain.privacy.torch_clipping import ClippedSum
from hpctrain.privacy.torch_layer_calls import NotLayerwiseError, layer_calls, output_gradients, watch_layers
from hpctrain.privacy.torch_noise import add_noise, sketch
from hpctrain.privacy.torch_other_batches import OtherBatches, rounding_of
from hpctrain.torch_support.torch_autograd import refuse_second_derivative
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase, DropoutBase, NormBase
from hpctrain.torch_support.torch_lost_hooks import guard_prehooks

LossOfBatch = Callable[[Batch], torch.Tensor]
"""Makes a forward pass, and returns the sum of the losses of its samples."""

_NUM_COMPARED = 4  # samples
_KINK = 0.1  # of the gradient of a sample: rounding may move it across the kink of a ReLU or of a maximum
_CHECKED_BATCHES = {2, *(10**power for power in range(9))}  # of a start; weights that begin at 0 hide their inputs


class WithGradients(torch.autograd.Function):
    """A number whose gradients with respect to the weights are the result of a function."""

    @staticmethod
    def forward(ctx: Any, value: torch.Tensor, compute: Any, *weights: torch.Tensor) -> torch.Tensor:
        """`compute` gets the gradient of the number."""
        ctx.compute = compute
        return value.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        """A loop may keep the number, which must not keep the activations."""
        refuse_second_derivative("a private gradient", "differentiate the losses of the samples")
        compute, ctx.compute = ctx.compute, None
        if compute is None:
            raise ModelError("with privacy, a loss has only one backward()")
        return None, None, *compute(gradient)


class DpSgd:
    """Gives a model private gradients, and refuses all others. All ranks call each method."""

    def __init__(
        self, model: torch.nn.Module, budget: PrivacyBudget, world: Group, warn: Callable[[str], None]
    ) -> None:
        """`warn`: on any rank. Raises ModelError."""
        self.model, self._budget, self._world, self._warn = model, budget, world, warn
        self._layers, self._weights = [*model.named_modules()], [*model.named_parameters()]
        self._check_layers()
        self._handles = watch_layers(model)
        self._nodes: dict[torch.Tensor, Any] = {}  # of the guarded weights
        self._released: dict[str, torch.Tensor] = {}  # the private gradients that autograd has not delivered yet
        self._buffers: dict[str, torch.Tensor] = {}
        self._num_samples: int | None = None  # of this rank, from `begin_batch` until they are used
        self._is_layerwise = True
        self._is_compared = False
        self._num_batches = 0  # with several samples on this rank
        self._refusal = ""  # all ranks raise it before the gradient is used
        self.is_checking = False  # whether this batch is tested for samples that influence each other
        self.other_batches = OtherBatches()  # for that test, in a loop
        self._until_end_of_batch = ExitStack()

    def close(self) -> None:
        """Remove the hooks."""
        self.end_batch()
        while self._handles:
            self._handles.pop().remove()

    def _check_layers(self) -> None:
        for name, layer in self._layers:
            if isinstance(layer, NormBase) and (
                layer.training if layer.track_running_stats else isinstance(layer, BatchNormBase)
            ):
                raise ModelError(
                    f"{name} is a {type(layer).__name__}, whose statistics of samples cannot be private: use "
                    "GroupNorm or LayerNorm (opacus.validators.ModuleValidator.fix(model) does), or keep it in eval()"
                )
            is_table = isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag)
            if is_table and (layer.max_norm is not None or layer.scale_grad_by_freq):
                raise ModelError(f"{name} has max_norm or scale_grad_by_freq, which cannot be private: omit it")

    def begin_batch(self, num_samples: int) -> None:
        """This rank has so many samples of the Poisson batch of the next step."""
        self.end_batch()
        self._num_samples = num_samples
        self.is_checking = num_samples > 1 and self._num_batches + 1 in _CHECKED_BATCHES
        self._trained()
        self._buffers = self._buffers or {name: buffer.clone() for name, buffer in self._saved_buffers()}
        # One more sample shifts the random numbers of the others, so these must be secret.
        self._until_end_of_batch.enter_context(generators_kept())
        for name in global_generators():
            seed_generator(name, self._budget.seed(self._budget.ledger.step, name, self._world.rank))

    def end_batch(self) -> None:
        """Restore the generators: in a checkpoint, their state would reveal their seed and the number of samples."""
        self.other_batches.stop()
        self._until_end_of_batch.close()

    def _saved_buffers(self) -> Iterator[tuple[str, torch.Tensor]]:
        for prefix, layer in self._layers:
            for name, buffer in layer._buffers.items():
                if buffer is not None and name not in layer._non_persistent_buffers_set:
                    yield f"{prefix}.{name}".lstrip("."), buffer

    def _trained(self) -> dict[torch.Tensor, str]:
        """The names of the weights that are trained now, all of which are guarded."""
        names: dict[torch.Tensor, str] = {weight: name for name, weight in self._weights if weight.requires_grad}
        for weight, name in names.items():
            if weight not in self._nodes:
                if weight.dtype not in (torch.float32, torch.float64):
                    raise ModelError(
                        f"{name} is {weight.dtype}, but privacy needs trained weights of float32 or float64"
                    )
                self._nodes[weight] = get_gradient_edge(weight).node
                self._handles.append(self._nodes[weight].register_prehook(partial(self._guard, name)))
                self._handles += guard_prehooks([self._nodes[weight]], "privacy")
        return names

    def _guard(self, name: str, gradients: Sequence[torch.Tensor | None]) -> None:
        if gradients[0] is not None and gradients[0] is not self._released.pop(name, None):
            raise ModelError(
                f"{name} got a gradient that is not private: call backward() only on run.mean(losses), with all terms "
                "in the loss of each sample, or use hpctrain.forward_backward(); for a penalty on weights, weight_decay"
            )

    def _new_sum(self) -> ClippedSum:
        return ClippedSum(self._trained(), self._budget.settings.clip_norm)

    def _use_batch(self, num_given: int, *, has_filler: bool = False) -> int:
        number, self._num_samples = self._num_samples, None
        if number is None:
            raise ModelError(
                "with privacy, each batch of the shuffled run.loader() has one backward pass: add all terms to the "
                "loss of each sample; to save memory, use hpctrain.forward_backward() with accumulate_batches"
            )
        if num_given != (number or has_filler):
            raise ModelError("with privacy, the first axis of the losses must have exactly the samples of the loader")
        self._check_layers()
        self._num_batches += number > 1
        return number

    def backward(self, micro_batches: Sequence[Batch], loss_of: LossOfBatch) -> Any:
        """Make the passes of a step, for any model. Returns the sum of this rank's losses."""
        self._use_batch(sum(map(len, micro_batches)))
        micro_batches = [batch for batch in micro_batches if len(batch)]
        if self.is_checking:
            self._check_alone(micro_batches, loss_of)
        clipped = self._new_sum()
        total = sum(self._add(clipped, batch, loss_of) for batch in micro_batches)
        gradients = self._release(clipped)
        _with_gradients(clipped.flat.new_zeros(()), lambda _: gradients, clipped.of_weight).backward()
        return total

    def _add(self, clipped: ClippedSum, batch: Batch, loss_of: LossOfBatch) -> Any:
        if self._is_layerwise and len(batch) > 1:
            try:
                if self.is_checking or not self._is_compared:
                    # In two sizes, because another axis may be as long as one of them.
                    self._compare(batch.split(-(-len(batch) // _NUM_COMPARED))[0], loss_of)
                    self._compare(batch, loss_of)
                return self._add_together(clipped, batch, loss_of)
            except NotLayerwiseError as obstacle:
                self._is_layerwise = False
                self._warn(f"privacy: each sample is computed alone, which is slower, because {obstacle}")
        return self._add_singly(clipped, batch, loss_of)

    def _add_together(self, clipped: ClippedSum, batch: Batch, loss_of: LossOfBatch) -> torch.Tensor:
        loss = loss_of(batch)
        clipped.add_batch(output_gradients(loss, layer_calls(loss, self._trained(), len(batch))))
        return loss.detach()

    def _add_singly(self, clipped: ClippedSum, batch: Batch, loss_of: LossOfBatch) -> Any:
        total: Any = 0.0
        for sample in batch.split(len(batch)):
            loss = loss_of(_copy(sample))
            if not loss.requires_grad:
                raise ModelError("the loss does not depend on the weights of the model: look for detach() or argmax()")
            if not self._is_compared:
                with suppress(NotLayerwiseError):
                    layer_calls(loss, {}, 1)  # refuses reentrant checkpoints
            clipped.add_sample(loss)
            total += loss.detach()
        return total

    def _check_alone(self, micro_batches: Sequence[Batch], loss_of: LossOfBatch) -> None:
        """Refuse the influences that remain if each sample is computed alone."""

        def loss_alone(sample: Batch) -> torch.Tensor:
            with self._trial():
                return loss_of(_copy(sample)).detach()

        samples = [sample for batch in micro_batches for sample in batch.split(len(batch))]
        losses = torch.stack([loss_alone(sample) for sample in samples])
        self._check_loop(losses)
        if (loss_alone(samples[0]) - losses[0]).abs() > rounding_of(losses) * losses.abs().mean():
            self._refusal = (
                "with privacy, the loss of a sample must not depend on those that were computed before: keep no "
                "running statistics in the model or the task, and draw random numbers from the global generators"
            )

    def _check_loop(self, losses: torch.Tensor) -> None:
        if self.other_batches.would_change(losses, self.model.buffers()):
            self._refusal = (
                "the loss of a sample depends on other samples of its batch, which cannot be private: in collate_fn, "
                "the loop, the model and the loss, use no statistics of the batch, mix no samples, and mask the padding"
            )

    def _compare(self, batch: Batch, loss_of: LossOfBatch) -> None:
        """Raise NotLayerwiseError unless samples have the same gradients together as alone."""
        together, alone = self._new_sum(), self._new_sum()
        with self._trial():
            loss = self._add_together(together, _copy(batch), loss_of)
            loss_alone = self._add_singly(alone, batch, loss_of)
        self._is_compared = True
        if loss.isfinite() and not loss_alone.isfinite():
            self._refusal = (
                "the loss of a sample depends on other samples of its batch, and is not finite without them: with "
                "privacy, replace statistics of the batch, such as x.std(0), by public constants"
            )
        rounding, norm = rounding_of(alone.flat), torch.linalg.vector_norm(alone.flat)
        slack = _KINK * norm.clamp(max=self._budget.settings.clip_norm)
        has_same_loss = torch.dist(loss, loss_alone) <= rounding * loss_alone.abs()
        if not (has_same_loss and torch.dist(together.flat, alone.flat) <= rounding * norm + slack):
            raise NotLayerwiseError(
                "its gradient depends on the rest of the batch, or on random numbers. A loss that compares samples, "
                "such as a contrastive one, then has nothing to compare"
            )

    @contextmanager
    def _trial(self) -> Iterator[None]:
        """Context of passes without dropout that use up no random numbers: a restart checks other steps."""
        layers = [layer for _, layer in self._layers if isinstance(layer, DropoutBase) and layer.training]
        for layer in layers:
            layer.eval()
        try:
            with generators_kept():
                yield
        finally:
            for layer in layers:
                layer.train()

    def attach(self, value: torch.Tensor, losses: torch.Tensor) -> torch.Tensor:
        """`value`, whose `backward()` gives the private gradient of `losses`: (samples,), or that of a filler."""
        result: torch.Tensor = _with_gradients(value.detach(), partial(self._of_losses, losses), self._trained())
        return result

    @torch.enable_grad()
    def _of_losses(self, losses: torch.Tensor, factor: torch.Tensor) -> list[torch.Tensor]:
        if factor != 1:  # it might depend on the samples
            raise ModelError(
                "with privacy, call backward() on the result of run.mean() itself: apply factors and functions to the "
                "loss of each sample, and use no GradScaler"
            )
        clipped = self._new_sum()
        try:
            if number := self._use_batch(len(losses), has_filler=True):
                self._check_loop(losses)
                calls = layer_calls(losses, self._trained(), number)
                for half in (0, 1) if self.is_checking else ():
                    of_half = output_gradients(losses[half::2].sum(), calls, retain_graph=True)
                    if any((gradient[1 - half :: 2].abs() > 0).any() for _, gradient in of_half):
                        raise NotLayerwiseError(
                            "the loss of a sample depends on other samples, or on a layer that all share, such as an "
                            "embedding of positions without a batch axis"
                        )
                clipped.add_batch(output_gradients(losses.sum(), calls))
        except NotLayerwiseError as obstacle:
            raise ModelError(
                f"run.mean() cannot clip the gradient of each sample, because {obstacle}: use "
                "hpctrain.forward_backward(model, loss_fn, inputs, targets), which computes such samples one by one"
            ) from None
        return self._release(clipped)

    def _release(self, clipped: ClippedSum) -> list[torch.Tensor]:
        """This rank's gradients, whose mean over ranks is the noisy sum over the expected number of samples."""
        world, budget, flat = self._world, self._budget, clipped.flat
        for name, buffer in self._saved_buffers():
            if name not in self._buffers or not buffer.equal(self._buffers[name]):
                self._refusal = (
                    f"training has changed the buffer {name}, which would be saved without noise: with privacy, keep "
                    "it constant"
                )
        with torch.autocast(flat.device.type, enabled=False):
            sums = world.all_reduce(np.append(sketch(flat) / budget.settings.clip_norm, bool(self._refusal)), Op.SUM)
        if sums[-1]:
            refusal = ModelError(max(world.comm.gather_objects(self._refusal)))
            refusal.is_everywhere = True
            raise refusal
        if not np.isfinite(sums).all():
            error = NonFiniteLossError(
                f"the gradient of a sample is not finite in step {budget.ledger.step + 1}: check the data, or try a "
                "smaller learning rate"
            )
            error.is_everywhere = True
            raise error
        key, noise = budget.spend(sums[:-1])
        own = block(len(flat), world.size, world.rank)
        add_noise(flat[own], key, noise * budget.settings.clip_norm, own.start)
        flat *= world.size / budget.batch_size
        gradients = {name: clipped.of_weight[weight].to(weight.dtype) for weight, name in self._trained().items()}
        self._released = gradients  # which also keeps autograd from adding others to them in place
        return [*gradients.values()]


def _copy(batch: Batch) -> Batch:
    """The model or the task may change a batch in place, and checks compute it several times."""
    inputs, targets = map_arrays((batch.inputs, batch.targets), lambda x: x.clone(), lambda x: hasattr(x, "clone"))
    return replace(batch, inputs=inputs, targets=targets)


def _with_gradients(value: torch.Tensor, compute: Callable[[torch.Tensor], Any], weights: Any) -> Any:
    return WithGradients.apply(value, compute, *weights)  # type: ignore[no-untyped-call,unused-ignore]
