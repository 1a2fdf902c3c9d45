"""Creates the engine of a job, on the device of this rank."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from importlib import import_module
from itertools import chain
from typing import Any

import numpy as np

from hpctrain.assembly.divisible import Stage
from hpctrain.assembly.parallelize import checkpoint_activations
from hpctrain.base.importing import importing
from hpctrain.collectives.group import Group
from hpctrain.data.dataset import Dataset
from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.job.describe import nearest
from hpctrain.job.settings import Optimizer, Training
from hpctrain.layout.rank_group import RankGroup
from hpctrain.models.outputs import AfterOutputCheck
from hpctrain.nn.loss import Loss
from hpctrain.optim.build import build_optimizer, build_torch_optimizer, set_lr_factors
from hpctrain.parallel.precision import Precision
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.device import use_torch_device
from hpctrain.run.gpu import use_gpu
from hpctrain.train.engines.build_loss import build_loss, build_own_loss, choose_loss
from hpctrain.train.engines.engine import TimedEngine

_SHOWN_NAMES = 8  # maximum number of names shown if a pattern matches none

Build = Callable[[], Stage]  # builds this rank's part of the model, after its device is chosen


@dataclass(frozen=True)
class EngineBuilder:
    """Creates optimizer and engine for a rank's part of the model. Raises subclasses of InputError.

    Attributes:
        library: the setting `model.engine`, which `import_library` has imported.
        device: the setting `run.device`.
        optimizer, training: the sections of the settings.
        loss: the name of the loss that the job asks for, or "auto".
        samples: the training data.
        world: the ranks, of which those of a node use different GPUs.
        checks_outputs: whether the first outputs of a model of `hpctrain.nn` are compared with the targets.
    """

    library: str
    device: str
    optimizer: Optimizer
    training: Training
    loss: str
    samples: Dataset
    world: Group
    checks_outputs: bool = False

    def optimizer_of(self, stage: Stage) -> Any:
        """Also moves a torch model to the device."""
        optimizer: Any
        if self.library == "torch":
            from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded
            from hpctrain.torch_support.tracing.torch_deferred_init import move_with_stand_ins
            from hpctrain.torch_support.tracing.torch_initial_state import WithoutInitialState

            check_rates(self.optimizer, self.training.dtype)
            move_with_stand_ins(stage.model, use_torch_device(self.device, self.world))
            leave_compiler_unloaded()
            with WithoutInitialState():
                optimizer = build_torch_optimizer(self.optimizer, stage.model.parameters())
        else:
            optimizer = build_optimizer(self.optimizer, stage.model.named_parameters())
        set_lr_factors(optimizer, self.optimizer.lr_factors, [*stage.model.named_parameters()])
        return optimizer

    def engine_of(self, stage: Stage, optimizer: Any) -> TimedEngine:
        """With the loss that fits the data."""
        name = choose_loss(self.loss, self.training, self.samples)
        return (self._torch if self.library == "torch" else self._nn)(stage, optimizer, name)

    def replayable_engine(self, stage: Stage, synchronizer: Synchronizer, seed: int) -> TimedEngine:
        """For a whole torch model on a GPU; see `why_not_replayable`."""
        from hpctrain.train.engines.torch_replayable_engine import ReplayableEngine

        loss = self._torch_loss(stage, choose_loss(self.loss, self.training, self.samples))
        return ReplayableEngine(stage.model, synchronizer, loss=loss, inputs=self._torch_input_dtype(), seed=seed)

    def engine_alone(self, build: Build) -> TimedEngine:
        """For blocks that this rank times without the others."""
        use_gpu(self.library, self.device, self.world)
        stage = build()
        if self.training.checkpoint_activations:
            checkpoint_activations(stage)
        return self.engine_of(stage, self.optimizer_of(stage))

    def _torch(self, stage: Stage, optimizer: Any, loss_name: str) -> TimedEngine:
        from hpctrain.train.engines.torch_engine import TorchEngine

        return TorchEngine(
            stage.model,
            optimizer,
            loss=self._torch_loss(stage, loss_name),
            inputs=self._torch_input_dtype(),
            chunks=stage.chunks,
            domain=stage.domain,
            has_split_classes=bool(stage.classes),
        )

    def _torch_loss(self, stage: Stage, name: str) -> Loss:
        from hpctrain.nn.torch_loss import LOSSES

        if name not in LOSSES:
            return build_own_loss(name, self.samples, stage.classes, is_torch=True)
        split_loss = None
        if stage.classes:
            from hpctrain.model_parallel.tensor.torch_split_classes import split_cross_entropy

            split_loss = split_cross_entropy
        return build_loss(name, self.training, LOSSES, split_loss, stage.classes, self.samples.targets.mask)

    def _torch_input_dtype(self) -> Any:
        import torch

        return getattr(torch, Precision(self.training.precision).sixteen_bits or "float32")

    def _nn(self, stage: Stage, optimizer: Any, loss_name: str) -> TimedEngine:
        from hpctrain.nn.loss import LOSSES, split_cross_entropy
        from hpctrain.train.engines.nn_engine import NnEngine

        if loss_name in LOSSES:
            mask = self.samples.targets.mask
            loss = build_loss(loss_name, self.training, LOSSES, split_cross_entropy, stage.classes, mask)
        else:
            loss = build_own_loss(loss_name, self.samples, stage.classes, is_torch=False)
        if self.checks_outputs:
            loss = replace(loss, function=AfterOutputCheck(loss.function, self.samples.num_classes))
        xp = import_module(self.library)
        return NnEngine(
            stage.model,
            optimizer,
            xp,
            loss=loss,
            chunks=stage.chunks,
            domain=stage.domain,
            has_split_classes=bool(stage.classes),
        )


def import_library(engine: str) -> None:
    """Import the library of `engine`. Raises EnvironmentProblem if it is not installed."""
    if sys.modules.get(engine):
        return
    try:
        with importing():
            import_module(engine)
    except ImportError as error:
        raise EnvironmentProblem(_missing(engine, error)) from error


def check_lr_factors(factors: Mapping[str, float], model: Any, ranks: RankGroup) -> None:
    """Raise SettingsError for a pattern that matches no weight of `model` on any of these ranks. All of them."""
    of_ranks = ranks.gather([name for name, _ in model.named_parameters()]) if factors else []
    names = [*dict.fromkeys(chain.from_iterable(of_ranks))]
    for pattern in factors:
        if not any(fnmatchcase(name, pattern) for name in names):
            meant = nearest(pattern, names)
            raise SettingsError(
                f'optimizer.lr_factors: "{pattern}" fits no weight'
                + (f' (did you mean "{meant}"?)' if meant else "")
                + f"; there are {', '.join(names[:_SHOWN_NAMES])}{', ...' if len(names) > _SHOWN_NAMES else ''}"
            )


def check_rates(settings: Optimizer, dtype: str) -> None:
    """Raise SettingsError for factors of the update that the dtype cannot hold, at which torch's optimizers fail."""
    most = float(np.finfo(dtype).max) / 100  # Adam's first step is larger
    largest = {
        "optimizer.lr": settings.lr,
        "optimizer.lr x optimizer.lr_factors": settings.lr * max(settings.lr_factors.values(), default=1.0),
        "optimizer.weight_decay": 0.0 if settings.weight_decay == "auto" else settings.weight_decay,
    }
    for name, number in largest.items():
        if number > most:
            raise SettingsError(f"{name} is {number:g}, but must be at most {most:.2g} for {dtype} in torch")


def _missing(package: str, error: ImportError) -> str:
    extras = {
        "torch": '"hpctrain[torch]"',
        "cupy": '"hpctrain[cupy-cuda12x]" or "hpctrain[cupy-cuda13x]", or for AMD GPUs a CuPy for ROCm',
    }
    others = {"torch": "model.engine=numpy needs none", "cupy": "model.engine=numpy computes the same on the CPU"}
    return (
        f'model.engine is "{package}", and {package} cannot be imported ({error}): '
        f"pip install {extras[package]}; {others[package]}"
    )
