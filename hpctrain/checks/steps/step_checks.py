"""`StepChecks`: warns of ordinary mistakes in the steps of a job, a script or an adopted trainer.

Models and replicas are checked after steps 1, 2, 4, ... of each start. Other steps send nothing, and wait for no GPU.
Replicas have the same batch if their gradients are equal before the average. Equal losses would not show that, because
a script may average them itself. Dropout makes gradients differ, so equal inputs count too, unless they are constant
as a grid is. The weights of a distributed model need no check here: see `OptionAgreement`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import isclose, isfinite
from typing import Any

from hpctrain.arrays.host_transfers import read_scalars
from hpctrain.arrays.late_read import LateRead
from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.base.notes import Note, warning
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.registry import distributed_models
from hpctrain.parallel.trainable import GRADIENT_OBSERVERS
from hpctrain.run.run_state import RunState

_MOST_SAMPLED = 1024  # elements of a tensor
_MOST_DRAWS = 128
_ROUNDING = 1e-6

_SAME_BATCH = (
    "all replicas compute the same batch, so together they learn only what one would. Let run.loader or a "
    "DistributedSampler divide the data. If you draw samples yourself, give each replica another seed, or leave the "
    "seeding of the global generators to Run or to the job"
)
_SAME_DRAWS = (
    "the {} has a random generator of its own, whose copies in workers or ranks draw the same numbers. Seed it for "
    "each sample from a global generator, as with np.random.randint(2**31), or for each worker in a worker_init_fn. "
    "run.loader takes one, and a task returns it from loader_options()"
)
_OTHER_WEIGHTS = (
    "the ranks have different weights, so each trains a model of its own. Pass the model to hpctrain.distribute() "
    "unless a trainer distributes it, and change weights alike on all ranks"
)


class StepChecks:
    """Each rank has one. A start gives each note once."""

    def __init__(self, run: RunState, models: Callable[[], Iterable[Any]]) -> None:
        self._run, self._models = run, models
        self._num_steps = 0
        self._noted: set[str] = set()
        self._gradients: dict[int, Any] = {}  # the `sampled_sum` of each parameter's first one, by its id
        self._in_training: set[Any] = set()  # the layers in that mode during the backward pass
        self._had_same_batch = False
        self._late_reads: dict[str, LateRead] = {}
        self._inputs: Any = None  # the `ModelInputs` of this step
        self._watches_inputs = False  # never in the first step, which compiles
        self._same_inputs: set[float] = set()  # the checksums that all replicas have had, in checks in a row
        self._num_readers = 0
        self._draws: dict[str, int] = {}  # see `DrawWatcher`

    @property
    def is_due(self) -> bool:
        """Whether the current step is checked; the same on all ranks."""
        return (self._num_steps + 1).bit_count() == 1

    @property
    def watches_inputs(self) -> bool:
        """Whether `on_batch` has work in the current step."""
        return self._inputs is not None

    def skip_steps(self) -> int:
        """After `end_step`. Count the steps that need no call: up to that at whose end a checked one begins."""
        next_checked = 1 << self._num_steps.bit_length()
        num_skipped = max(next_checked - 2 - self._num_steps, 0)
        self._num_steps += num_skipped
        return num_skipped

    def watch_draws(self, reader: Any) -> None:
        """Before the first pass of a `SampleReader`. Those that a script makes later are not watched."""
        from hpctrain.checks.samples.repeated_draws import DrawWatcher

        if not (self._num_steps or self._run.privacy):
            self._num_readers += 1
            watcher = DrawWatcher(reader.dataset, self._num_readers)
            if watcher.generators:
                reader.watch(watcher, self._add_draws)

    def _add_draws(self, draws: Mapping[str, int]) -> None:
        for change, samples in draws.items():
            if self._draws.get(change, samples) != samples:
                self._note_once(warning("dataset-same-draws", _SAME_DRAWS.format(change.split()[-1])))
            if len(self._draws) < _MOST_DRAWS:
                self._draws[change] = samples

    def begin_step(self) -> None:
        """Watch the backward passes of distributed models, if the step is checked."""
        if self.is_due and not self._run.privacy:
            GRADIENT_OBSERVERS.add(self._add_gradient)
            if self._watches_inputs and not _has_model_compiled_in_place():
                from hpctrain.checks.steps.torch_model_inputs import ModelInputs

                self._inputs = ModelInputs()

    def on_batch(self, batch: Any) -> None:
        """A loader has given this rank its part."""
        if self._inputs:
            self._inputs.batch = batch

    def close(self) -> None:
        """Stop watching."""
        GRADIENT_OBSERVERS.discard(self._add_gradient)
        if self._inputs:
            self._inputs.hook.remove()
            self._inputs = None

    def _add_gradient(self, parameter: Any) -> None:
        if not self._gradients:  # a script may evaluate before it ends the step
            models = filter(is_torch, self._models())
            self._in_training = {layer for model in models for layer in model.modules() if layer.training}
        if id(parameter) not in self._gradients:
            self._gradients[id(parameter)] = sampled_sum(parameter.grad)

    def check_models(
        self, num_replicas: int, trained: Collection[int] = (), *, has_single_sample: bool = False
    ) -> None:
        """See `notes_on_model`. `trained`: the ids of parameters that learn without `distribute`. Any rank."""
        for model in filter(is_torch, self._models()):
            from hpctrain.checks.steps.torch_model_notes import notes_on_model

            learning = {*trained, *self._gradients}
            for note in notes_on_model(model, learning, self._in_training, num_replicas, has_single_sample):
                self._note_once(note)

    def compare_replicas(self, num_replicas: int, weights: Iterable[Any] = (), batch: Sequence[Any] = ()) -> None:
        """`weights` must be equal on all ranks. `batch`: numbers that stand for gradients which it cannot see.

        All ranks, right after another collective of all.
        """
        if self._run.world.size == 1:
            return
        of_batch = read_scalars(batch) or [self._sum_of_gradients()]
        of_weights = sum(read_scalars(map(sampled_sum, weights)))
        of_inputs = self._read("inputs", self._inputs.checksum()) if self._inputs else 0.0
        ranks = self._run.world.comm.gather_objects((of_batch, of_weights, {**self._draws}, of_inputs), root=0)
        for _, _, draws, _ in ranks:
            self._add_draws(draws)
        self._watches_inputs = bool(self._gradients) and num_replicas == self._run.world.size

        # Tiny batches may be equal by chance, but hardly twice in a row.
        has_same_batch = any(of_batch) and sum(_are_close(of_batch, other) for other, *_ in ranks) >= num_replicas > 1
        has_same_inputs = of_inputs and {other for *_, other in ranks} == {of_inputs}
        self._same_inputs = {*self._same_inputs, of_inputs} if has_same_inputs else set()
        if (has_same_batch and self._had_same_batch) or len(self._same_inputs) > 1:
            self._note_once(warning("replicas-same-batch", _SAME_BATCH))
        self._had_same_batch = has_same_batch
        if isfinite(of_weights) and not all(_are_close([of_weights], [other]) for _, other, *_ in ranks):
            self._note_once(warning("replicas-other-weights", _OTHER_WEIGHTS))

    def _sum_of_gradients(self) -> float:
        on_gpu = [total for total in self._gradients.values() if gpu_arrays_of(total)]
        if not on_gpu:
            return sum(read_scalars(self._gradients.values()))
        stacked = sys.modules["torch"].stack([total.to(on_gpu[0].device) for total in on_gpu])
        return self._read("gradients", stacked.sum())

    def _read(self, name: str, scalar: Any) -> float:
        """On a GPU it is that of the previous check, so that the host does not wait; 0 if that has not arrived."""
        if not gpu_arrays_of(scalar):
            return float(scalar)
        arrived = self._late_reads[name].poll() if name in self._late_reads else None
        self._late_reads[name] = LateRead(scalar)
        return float(arrived or 0.0)

    def end_step(self) -> None:
        """After each step and its checks."""
        self.close()
        self._num_steps += 1
        self._gradients, self._in_training = {}, set()

    def _note_once(self, note: Note) -> None:
        if note.id not in self._noted:
            self._noted.add(note.id)
            self._run.note(note)


def sampled_sum(tensor: Any) -> Any:
    """Return the sum of the magnitudes of some elements, on their device; 0 for anything but a plain, dense tensor."""
    torch = sys.modules["torch"]
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):  # a DTensor would communicate
        return 0.0
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_meta or tensor.is_quantized:
        return 0.0
    sampled = tensor.detach().flatten()[:: tensor.numel() // _MOST_SAMPLED + 1]
    return sampled.real.float().abs().sum()


def _are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    return all(isfinite(a) and isclose(a, b, rel_tol=_ROUNDING) for a, b in zip(first, second, strict=False))


def _has_model_compiled_in_place() -> bool:
    """After `model.compile()`, a global hook sees no inputs, and makes torch 2.16 compile the model again."""
    return any(getattr(model, "_compiled_call_impl", None) for model, _ in distributed_models())
