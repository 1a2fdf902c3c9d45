"""Creates the model of a job for its data, before ranks divide it: a built-in one, or a user's of `hpctrain.nn`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Blocks
from hpctrain.assembly.parallelize import split_model
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.open import OpenedData
from hpctrain.errors import ModelError
from hpctrain.job.settings import Job
from hpctrain.layout.slabs import WHOLE
from hpctrain.models.build import build_nn, built_in_model, built_in_size
from hpctrain.models.model_size import SizeCheck
from hpctrain.nn.ids import takes_ids
from hpctrain.nn.module import Module
from hpctrain.optim.build import slots_per_weight
from hpctrain.train.engines.build_engine import Build, EngineBuilder
from hpctrain.train.engines.engine import TimedEngine


def create_model(
    job: Job,
    data: OpenedData,
    size_check: SizeCheck | None = None,
    *,
    sharded: bool = False,
    made: Module | None = None,
) -> Blocks:
    """The whole model. The weights of a built-in one have no memory yet.

    `size_check`: gets the size of the model before it takes much memory. `sharded`: see `LayerBlocks`.
    `made`: what `call_factory` has already returned for these data.

    Raises ModelError if model and data do not fit together.
    """
    settings, parallel, shape, num_outputs = job.model, job.parallel, data.train.sample_shape, data.train.num_outputs
    sizes: dict[str, Any] = {
        "input_shape": shape,
        "num_outputs": num_outputs,
        "seed": job.run.seed,
        "dtype": job.training.dtype,
    }
    xp: Any = None if settings.engine == "torch" else import_module(settings.engine)
    if settings.factory:
        from hpctrain.models.nn_factory_blocks import FactoryBlocks
        from hpctrain.nn.own_model import notes_on_zeros

        own = FactoryBlocks(partial(call_factory, job, shape, num_outputs), made)
        if size_check:
            size_check.check(own.size)
        if not job.training.initial_weights:
            own.notes = notes_on_zeros(own.model, own.model)
        return own
    check_sequences(job, shape)
    if size_check:
        size_check.check(built_in_size(settings, shape, num_outputs))
    splits_inputs = job.data.partition == "feature"
    return built_in_model(
        settings,
        xp,
        **sizes,
        sequence_parallel=parallel.sequence_parallel,
        splits_inputs=splits_inputs,
        sharded=sharded,
    )


def call_factory(job: Job, sample_shape: tuple[int, ...], num_outputs: int) -> Module:
    """The user's model of `hpctrain.nn`, on the current GPU."""
    sizes = {"input_shape": sample_shape, "num_outputs": num_outputs}
    xp: Any = import_module(job.model.engine)
    return build_nn(job.model, xp, **sizes, seed=job.run.seed, dtype=job.training.dtype)


def model_takes_ids(job: Job, sample_shape: tuple[int, ...], num_outputs: int) -> bool:
    """Whether the job has a user's model of `hpctrain.nn` that takes ids. Calls its factory."""
    return job.has_own_nn_model and takes_ids(call_factory(job, sample_shape, num_outputs))


class BuiltInWorkload:
    """Implements `Workload`."""

    def __init__(self, job: Job, data: OpenedData, group: Group) -> None:
        self.training, self.group, self.train = job.training, group, data.train
        self._data, self._builder = data, engine_builder(job, data, group)
        self._allows_masks_by_pass = job.allows_masks_by_pass

    def open_blocks(self, job: Job, axes: ModelAxes | None = None, size_check: SizeCheck | None = None) -> Blocks:
        """Each call creates a new model."""
        model = create_model(job, self._data, size_check)
        return split_model(model, axes) if axes else model

    def first_samples(self, num_samples: int, blocks: Blocks) -> Batch:
        """See `Workload`."""
        return first_samples(self._data, num_samples, blocks)

    def engine_alone(self, build: Build) -> TimedEngine:
        """See `Workload`."""
        engine = self._builder.engine_alone(build)
        if self._allows_masks_by_pass:
            from hpctrain.nn.torch_dropout import allow_masks_by_pass

            allow_masks_by_pass(engine.module)
        return engine

    def optimizer_slots(self, engine: TimedEngine) -> float:
        """As the settings say."""
        return slots_per_weight(self._builder.optimizer)

    def release_weights(self) -> Sequence[Callable[[], object]]:
        """No code of a user could keep them."""
        return ()

    def refusal(self, job: Job) -> str:
        """The rules of the settings know all reasons."""
        return ""


def engine_builder(job: Job, data: OpenedData, world: Group) -> EngineBuilder:
    """For the model of this job."""
    return EngineBuilder(
        library=job.model.engine,
        device=job.run.device,
        optimizer=job.optimizer,
        training=job.training,
        loss="adversarial" if job.draws else job.loss,
        samples=data.train,
        world=world,
        checks_outputs=bool(job.model.factory),
    )


def check_sequences(job: Job, sample_shape: tuple[int, ...]) -> None:
    """Raise ModelError if a recurrent model would treat the numeric columns of a table as tokens."""
    is_recurrent = job.model.kind in ("lstm", "rnn")
    if is_recurrent and len(sample_shape) == 1 and not job.reads_text:
        raise ModelError(
            f"the {job.model.kind} reads sequences, but a sample of this data is a row of {sample_shape[0]} "
            f"numbers: set data.shape to [positions, features], e.g. [{sample_shape[0]}, 1]"
        )


def first_samples(data: OpenedData, num_samples: int, blocks: Blocks | None = None) -> Batch:
    """A batch of the first samples that this rank can read, repeated if there are too few; zeros if there are none.

    It has only the features or rows that the first of `blocks` takes.
    """
    if blocks and blocks.domain != WHOLE:
        data = data.part(blocks.domain)
    held = data.train.held
    ids = np.resize(np.arange(min(len(data.train), num_samples)) if held is None else held, num_samples)
    if held is not None and not len(held):
        return Batch(*data.train.read(held), held, num_samples, 0, 0).placeholder(num_samples)
    return Batch(*data.train.read(ids), ids, num_samples, 0, 0)
