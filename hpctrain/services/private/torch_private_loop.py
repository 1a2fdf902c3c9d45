"""DP-SGD in the loop of a script: its shuffled loader draws Poisson batches, each for one private gradient."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import tee
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from hpctrain.errors import ModelError, SettingsError
from hpctrain.job.privacy_rules import check_private_loop
from hpctrain.job.problem import settings_error
from hpctrain.parallel.registry import distributed_models
from hpctrain.privacy.torch_dp_sgd import DpSgd
from hpctrain.run.loading.batch_source import BatchSource, IndexedSource, LoadedBatch, Replica
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.run.service import Service
from hpctrain.services.private.private_run import budget_of
from hpctrain.services.private.torch_private_start import start_dp_sgd
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

if TYPE_CHECKING:
    from hpctrain.parallel.synchronizer import Synchronizer
    from hpctrain.run.script_loop import ScriptLoop

ReadRows = Callable[[list[np.ndarray], int], list[Any]]
"""Reads new batches, each of some rows of the current one. With 0, they get the same random numbers."""


class PrivateLoop(Service):
    """Implements `LoopPrivacy`, and sets `loop.private`. All ranks call each method."""

    def __init__(self, loop: ScriptLoop) -> None:
        self._loop, self.budget = loop, budget_of(loop.run)
        self._dp_sgd: DpSgd | None = None
        self._dataset: Any = None
        self._last_step = self.budget.ledger.step  # at the last `run.step`
        self._shape: torch.Size | None = None  # of the losses of a sample
        loop.private = self

    def source(self, plain: BatchSource, dataset: Any) -> BatchSource:
        """That of a new loader: one that is not shuffled stays as it is, for evaluations. Raises SettingsError."""
        if not (isinstance(plain, IndexedSource) and plain.shuffle):
            return plain
        if self._dataset is not None and dataset is not self._dataset:
            raise SettingsError("with privacy, only the training data are shuffled: give other loaders shuffle=False")
        self._dataset = dataset
        self.budget.set_sampling(plain.num_samples, plain.batch_size)
        return PoissonSource(plain, self)

    def begin_pass(self) -> None:
        """Call it before samples are drawn. Raises ModelError."""
        synchronizers = self._loop.models.synchronizers()
        if self._dp_sgd or not synchronizers:
            return
        models = [model for model, one in distributed_models() if one in synchronizers]
        if len(models) != 1 or not isinstance(models[0], torch.nn.Module):
            raise ModelError("privacy needs one distributed torch module: put several into a torch.nn.ModuleList")
        self._dp_sgd = start_dp_sgd(self._loop.run, self.budget, models[0])

    def begin_batch(self, step: int, batch: LoadedBatch, read_rows: ReadRows) -> None:
        """The loop gets that of this step. Raises SettingsError and ModelError."""
        ledger = self.budget.ledger
        if step != ledger.step:
            raise ModelError(
                "with privacy, each batch of a shuffled loader needs a backward pass, also a filler: skip none, and "
                "give loaders for evaluations shuffle=False"
            )
        if self._dp_sgd is None:
            return  # the script only looks at a batch
        if not self.budget.total_steps and (total := self._loop.info().total_steps):
            self.budget.plan(total)
        for model, synchronizer in distributed_models():
            if model is self._dp_sgd.model and synchronizer.privacy is not self._dp_sgd:
                _check_settings(synchronizer)
                synchronizer.privacy = self._dp_sgd
        self._dp_sgd.begin_batch(batch.num_samples)
        if self._dp_sgd.is_checking:
            self._dp_sgd.other_batches.start(batch.data, _other_batches(batch, read_rows))

    def mean(self, mean: torch.Tensor, values: torch.Tensor, *, has_weights: bool) -> torch.Tensor:
        """The result of `Run.mean`, with the private gradient. Raises ModelError."""
        if self._dp_sgd is None:
            return mean  # `step` refuses it, unless it is an evaluation
        if not values.dim():
            raise ModelError('with privacy, run.mean() needs the loss of each sample, e.g. with reduction="none"')
        rows = values.reshape(len(values), -1)
        result = self._dp_sgd.attach(mean, rows.sum(1) if has_weights else rows.mean(1))
        if not has_weights:
            shape = values.shape[1:]
            result.register_hook(lambda _: self._check_shape(shape))  # type: ignore[no-untyped-call]
        return result

    def _check_shape(self, shape: torch.Size) -> None:
        if self._shape not in (None, shape):
            raise ModelError(
                "with privacy, the loss of a sample must not depend on the padding of its batch: pass one value for "
                "each sample to run.mean(), or the mask as its weights"
            )
        self._shape = shape

    def step(self, values: Mapping[str, float]) -> tuple[dict[str, float], int]:
        """What `run.step` may report instead of these values, and the expected samples. Raises ModelError."""
        self.restore_generators()
        num_batches, self._last_step = self.budget.ledger.step - self._last_step, self.budget.ledger.step
        if not num_batches or any(one.privacy is None for one in self._loop.models.trained()):
            raise ModelError(
                "this step is not private: distribute() and run.track() one model, take each batch from a shuffled "
                "run.loader() of a data set with a length, and call run.mean(losses).backward() or forward_backward()"
            )
        if hidden := sorted(values.keys() - {"learning_rate"}):
            self._loop.note_once(f"privacy: run.step() does not record {', '.join(hidden)}, which would reveal samples")
        return {name: values[name] for name in values.keys() - hidden}, num_batches * self.budget.batch_size

    def restore_generators(self) -> None:
        """Their secret seeds must not reach a checkpoint."""
        if self._dp_sgd:
            self._dp_sgd.end_batch()

    def close(self) -> None:
        """The model is an ordinary one again."""
        if self._dp_sgd:
            self._dp_sgd.close()
        for _, synchronizer in distributed_models():
            if synchronizer.privacy is self._dp_sgd:
                synchronizer.privacy = None


def _check_settings(synchronizer: Synchronizer) -> None:
    if synchronizer.settings is None or synchronizer.plan.precision.sixteen_bits:
        raise SettingsError("privacy needs exact sums of gradients: call distribute() without a Plan or a precision")
    if problems := check_private_loop(synchronizer.settings):
        raise settings_error([problem.text for problem in problems])


def _other_batches(batch: LoadedBatch, read_rows: ReadRows) -> list[tuple[Any, slice]]:
    """Batches that keep some rows of this one, and have copies of a kept row in all others; with the kept rows.

    One half lacks the largest value of the batch, and one has its longest sample, and so its padding.
    """
    length = batch.num_samples
    kept_rows = [slice(0, 1), slice(0, length // 2), slice(length // 2, length)]

    def rows(kept: slice) -> np.ndarray:
        return np.arange(length).clip(kept.start, kept.stop - 1)

    def selected(kept: slice) -> Any:
        return each_tensor(batch.data, lambda x: x[rows(kept)] if x.shape[:1] == (length,) else x.clone())

    def shapes(data: Any) -> list[torch.Size]:
        return [tensor.shape for tensor in tensors_in(data)]

    pairs = [np.array([0, row]) for row in range(length)]
    again, *of_pairs = map(checksum, read_rows([np.arange(length), *pairs, *map(np.flip, pairs[1:])], 1))
    forward, backward = of_pairs[1 : len(pairs)], of_pairs[len(pairs) :]
    if any(one == other != of_pairs[0] for one, other in zip(forward, backward, strict=True)):
        return [(selected(kept), kept) for kept in kept_rows]  # collate_fn sorts, which would move the kept rows
    is_random = again != checksum(batch.data)
    others = []
    for data, kept in zip(read_rows([*map(rows, kept_rows)], 0), kept_rows, strict=True):
        if is_random and (kept.start or shapes(data) != shapes(batch.data)):  # the kept rows got other random numbers
            data = selected(kept)
        others.append((data, kept))
    return others


@dataclass(frozen=True)
class PoissonSource:
    """Implements `BatchSource`. Its batches have the expected `global_size`, because the real one is secret."""

    plain: IndexedSource
    loop: PrivateLoop
    is_poisson = True

    @property
    def description(self) -> str:
        """See `BatchSource`."""
        return f"{self.plain.num_samples:,} samples in Poisson batches of about {self.plain.batch_size:,}"

    @property
    def length(self) -> int:
        """See `BatchSource`."""
        return self.plain.length

    def batches(self, epoch: int, replica: Replica, start: int, state: Any) -> Generator[LoadedBatch]:
        """Those of the next steps."""
        self.loop.begin_pass()
        budget, reader = self.loop.budget, self.plain.reader
        if len(reader.dataset) != self.plain.num_samples:
            raise SettingsError("the length of the data set has changed, but privacy needs a fixed number of samples")
        steps = range(budget.ledger.step, budget.ledger.step + self.length - start)

        asked, current = tee(replica.part(budget.sample(step)).copy() for step in steps)  # workers read ahead

        def request(step: int, ids: np.ndarray) -> SampleRequest:
            filler = np.zeros(1, np.int64)
            return SampleRequest([ids if len(ids) else filler], budget.seed(step, "draws"))

        def read_rows(step: int, ids: np.ndarray, rows: list[np.ndarray], variant: int) -> list[Any]:
            # Not `read_here`: a data set may only work in its workers.
            key = budget.seed(step, "draws")
            (batches,) = reader.read([SampleRequest([ids[part] for part in rows], key + variant)])
            return batches

        results = reader.read(map(request, steps, asked), (steps.start, replica.number))
        for step, ids, (data,) in zip(steps, current, results, strict=True):
            batch = LoadedBatch(data, len(ids), budget.batch_size, step == steps[-1])
            self.loop.begin_batch(step, batch, partial(read_rows, step, ids))
            yield batch
