"""Creates the engine of a job, on the device of this rank."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from importlib import import_module
from math import prod
from typing import Any

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.data.open import OpenedData
from hpctrain.errors import EnvironmentProblem, ModelError, SettingsError
from hpctrain.job.settings import Job
from hpctrain.layout.rank_group import RankGroup
from hpctrain.models.build import built_in_size, nn_blocks, own_module, torch_blocks
from hpctrain.models.model_size import SizeCheck
from hpctrain.nn.blocks import Blocks, Stage
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.optim.build import build_optimizer, build_torch_optimizer, set_lr_factors
from hpctrain.parallel.model_parallel import share_module
from hpctrain.parallel.precision import Precision
from hpctrain.train.engines.build_loss import build_loss, choose_loss
from hpctrain.train.engines.device import use_cupy_gpu, use_torch_device
from hpctrain.train.engines.engine import Engine

Build = Callable[[], Stage]  # builds this rank's part of the model, after its device is chosen


def as_learned(job: Job, data: OpenedData) -> OpenedData:
    """The data in the form that the model of a job trains on: an autoencoder uses only the inputs, a gan both as one.

    Raises DataError if that is not possible.
    """
    if job.reconstructs:
        return replace(data, train=data.train.to_reconstruct(), test=data.test and data.test.to_reconstruct())
    if job.draws:
        return replace(data, train=data.train.with_classes(), test=data.test and data.test.with_classes())
    return data


def open_blocks(
    job: Job,
    data: OpenedData,
    tensor: TensorAxis | None = None,
    domain: DomainAxis | None = None,
    experts: ExpertAxis | None = None,
    ranks: RankGroup | None = None,
    size_check: SizeCheck | None = None,
) -> Blocks:
    """The model of a job, cut into blocks. The blocks of a built-in model have no memory yet.

    `tensor`: the ranks that divide its layers, `domain`: its images, `experts`: its experts; without one, this rank has
    all of them. `ranks`: all ranks of the job, which must all call; without them, this process is alone.
    `size_check`: gets the size of the whole model before it takes much memory.

    Raises ModelError if model and data do not fit together, or ranks cannot divide the layers.
    """
    check_sequences(job, data.train.sample_shape)
    if size_check and not job.model.factory:
        size_check.check(built_in_size(job.model, data.train.sample_shape, data.train.num_outputs))
    if tensor and job.parallel.sequence_parallel:
        tensor = replace(tensor, positions=data.train.sample_shape[0])
    if tensor and job.data.partition == "feature":
        tensor = replace(tensor, features=prod(data.train.sample_shape))
    sizes: dict[str, Any] = {
        "input_shape": data.train.sample_shape,
        "num_outputs": data.train.num_outputs,
        "seed": job.run.seed,
        "dtype": job.training.dtype,
        "axis": tensor,
        "domain": domain,
        "experts": experts,
    }
    if job.model.engine == "torch":
        if job.model.factory and tensor and tensor.size > 1:
            return _share_out(job, data, tensor, ranks or RankGroup(0, 1, lambda value: [value]), size_check)
        return torch_blocks(job.model, **sizes, in_stages=job.parallel.pipeline != 1, size_check=size_check)
    return nn_blocks(job.model, import_module(job.model.engine), **sizes)


def _share_out(job: Job, data: OpenedData, axis: TensorAxis, ranks: RankGroup, size_check: SizeCheck | None) -> Blocks:
    """A model of the user's own, with its layers divided as it specifies. All of `ranks`."""
    sizes: dict[str, Any] = {"input_shape": data.train.sample_shape, "num_outputs": data.train.num_outputs}
    module = own_module(
        job.model, **sizes, seed=job.run.seed, dtype=job.training.dtype, deferred=True, size_check=size_check
    )
    held = data.train.held
    inputs, _ = data.train.read(np.resize(np.arange(len(data.train))[:2] if held is None else held[:2], 2))
    return share_module(module, axis, inputs, ranks, in_stages=job.parallel.pipeline != 1)


def check_sequences(job: Job, sample_shape: tuple[int, ...]) -> None:
    """Raise ModelError if a recurrent model would treat the numeric columns of a table as tokens."""
    is_recurrent = job.model.kind in ("lstm", "rnn") and not job.model.factory
    if is_recurrent and len(sample_shape) == 1 and not job.reads_text:
        raise ModelError(
            f"the {job.model.kind} reads sequences, but a sample of this data is a row of {sample_shape[0]} "
            f"numbers: set data.shape to [positions, features], e.g. [{sample_shape[0]}, 1]"
        )


def build_engine(job: Job, data: OpenedData, group: Group, build: Build) -> Engine:
    """The engine for `model.engine`, whose library was imported by `import_library`.

    Raises subclasses of InputError if job, data and machine do not fit together.
    """
    return _BUILDERS[job.model.engine](job, data, group, build)


def import_library(engine: str) -> None:
    """Import the library of `engine`. Raises EnvironmentProblem if it is not installed."""
    if sys.modules.get(engine):
        return
    was_enabled = gc.isenabled()
    gc.disable()  # torch creates 165,000 permanent objects: garbage collection takes a tenth of the import
    try:
        import_module(engine)
    except ImportError as error:
        raise EnvironmentProblem(_missing(engine, error)) from error
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


def _torch(job: Job, data: OpenedData, group: Group, build: Build) -> Engine:
    import torch

    from hpctrain.models.torch_outputs import checking_outputs
    from hpctrain.nn.torch_loss import LOSSES
    from hpctrain.optim.torch_uncompiled import leave_compiler_unloaded
    from hpctrain.parallel.tensor.torch_split_classes import split_cross_entropy
    from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
    from hpctrain.train.engines.torch_engine import TorchEngine

    _check_rates(job)
    stage = build()
    device = use_torch_device(job.run.device, group)
    model = stage.model.to(device)
    if job.training.checkpoint_activations:
        for chunk in stage.chunks.values():
            recompute_activations(chunk)
    leave_compiler_unloaded()
    optimizer = build_torch_optimizer(job.optimizer, _trained(model))
    set_lr_factors(optimizer, job.optimizer.lr_factors, [*model.named_parameters()])
    inputs = getattr(torch, Precision(job.training.precision).sixteen_bits or "float32")
    name = _loss_name(job, data)
    loss = build_loss(name, job.training, LOSSES, split_cross_entropy, stage.classes)
    if job.model.factory and not stage.classes:
        loss = checking_outputs(loss, data.train.num_classes)
    return TorchEngine(
        model, optimizer, loss=loss, seed=job.run.seed, inputs=inputs, chunks=stage.chunks, domain=stage.domain
    )


def _check_rates(job: Job) -> None:
    """Raise SettingsError for factors of the update that the dtype cannot hold, at which torch's optimizers fail."""
    settings, most = job.optimizer, float(np.finfo(job.training.dtype).max) / 100  # Adam's first step is larger
    largest = {
        "optimizer.lr": settings.lr,
        "optimizer.lr x optimizer.lr_factors": settings.lr * max(settings.lr_factors.values(), default=1.0),
        "optimizer.weight_decay": 0.0 if settings.weight_decay == "auto" else settings.weight_decay,
    }
    for name, number in largest.items():
        if number > most:
            raise SettingsError(
                f"{name} is {number:g}, but must be at most {most:.2g} for {job.training.dtype} in torch"
            )


def _trained(model: Any) -> list[Any]:
    """The parameters that require a gradient. Raises ModelError if there are none."""
    parameters = [*model.parameters()]
    trained = [its for its in parameters if its.requires_grad]
    if not trained:
        frozen = (
            f"its {len(parameters)} parameters are frozen (requires_grad=False)"
            if parameters
            else "it has no parameters"
        )
        raise ModelError(f"the model has nothing to train: {frozen}")
    return trained


def _numpy(job: Job, data: OpenedData, group: Group, build: Build) -> Engine:
    import numpy

    return _nn(job, data, numpy, build())


def _cupy(job: Job, data: OpenedData, group: Group, build: Build) -> Engine:
    import cupy

    use_cupy_gpu(group)
    return _nn(job, data, cupy, build())


def _nn(job: Job, data: OpenedData, xp: object, stage: Stage) -> Engine:
    from hpctrain.nn.loss import LOSSES, split_cross_entropy
    from hpctrain.train.engines.nn_engine import NnEngine

    optimizer = build_optimizer(job.optimizer, stage.model.named_parameters())
    set_lr_factors(optimizer, job.optimizer.lr_factors, stage.model.named_parameters())
    loss = build_loss(_loss_name(job, data), job.training, LOSSES, split_cross_entropy, stage.classes)
    return NnEngine(stage.model, optimizer, xp, loss=loss, chunks=stage.chunks, domain=stage.domain)


def _loss_name(job: Job, data: OpenedData) -> str:
    return choose_loss("adversarial" if job.draws else job.loss, job.training, data.train)


def _missing(package: str, error: ImportError) -> str:
    extras = {"torch": "hpctrain[torch]", "cupy": "hpctrain[cupy-cuda12x]"}
    others = {"torch": "model.engine=numpy needs none", "cupy": "model.engine=numpy computes the same on the CPU"}
    return (
        f'model.engine is "{package}", and {package} cannot be imported ({error}): '
        f'pip install "{extras[package]}"; {others[package]}'
    )


_BUILDERS: Mapping[str, Callable[[Job, OpenedData, Group, Build], Engine]] = {
    "torch": _torch,
    "numpy": _numpy,
    "cupy": _cupy,
}
