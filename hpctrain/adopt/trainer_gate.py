"""`TrainerGate`: hands the trainings of a library to its adapter, if the library has all that the adapter uses.

Until the probes have passed, only the public `fit` or `train` is wrapped, and the adapter is not even imported.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.first_failure import end_after_failure
from hpctrain.adopt.library_names import LIGHTNING_NAMES, TRANSFORMERS_NAMES, LibraryName, first_problem, with_version
from hpctrain.base.notes import warning
from hpctrain.errors import SettingsError
from hpctrain.torch_support import patches


@dataclass(frozen=True)
class TrainerLibrary:
    """A library with a `Trainer`, under one import name.

    Attributes:
        name: as in `AdoptedRun.trainer`.
        module: the one that defines or exports the Trainer.
        method: of the Trainer, with which a training begins.
        adapter: a class that gets the module and the run. Its `train` gets that method, and the arguments.
        tested: the versions that a note recommends.
    """

    name: str
    package: str
    module: str
    method: str
    adapter: str
    names: tuple[LibraryName, ...]
    tested: str


def _lightning(package: str) -> TrainerLibrary:
    adapter = "hpctrain.adopt.lightning_adapter:LightningAdapter"
    return TrainerLibrary("Lightning", package, package, "fit", adapter, LIGHTNING_NAMES, "Lightning 2.6")


LIBRARIES = (
    _lightning("lightning.pytorch"),
    _lightning("pytorch_lightning"),
    TrainerLibrary(
        name="transformers",
        package="transformers",
        module="transformers.trainer",
        method="train",
        adapter="hpctrain.adopt.transformers_trainer:TrainerAdapter",
        names=TRANSFORMERS_NAMES,
        tested="transformers 5.27 with accelerate 1.16",
    ),
)


class TrainerGate:
    """It never communicates: some ranks may train alone, and all have the same installation."""

    def __init__(self, library: TrainerLibrary, open_run: Callable[[], AdoptedRun | None]) -> None:
        self.library = library
        self._open_run = open_run
        self._module: ModuleType | None = None
        self._is_probed = False
        self._adapter: Any = None

    def install(self, module: ModuleType) -> None:
        """Wrap the start of a training, when the script has imported the library's module."""
        if hasattr(getattr(module, "Trainer", None), self.library.method):
            self._module = module
            patches.wrap_method(patches.TRAININGS, module.Trainer, self.library.method, self._train)

    def check_installed(self, run: AdoptedRun) -> None:
        """After the first update: the script may use a Trainer that has moved, so that `install` has not seen it."""
        library = self.library
        package = sys.modules.get(library.package.partition(".")[0])
        if self._module is None and "Trainer" in getattr(package, "__dict__", ()):
            self._decline(run, f"{with_version(library.package)} has no {library.module}.Trainer.{library.method}")

    def _train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        run = self._open_run()
        if run and not self._is_probed:
            self._is_probed = True
            if problem := first_problem(self.library.names, self.library.package, trainer):
                self._decline(run, problem)
            else:
                self._adapter = resolve_name(self.library.adapter)(self._module, run)
        if run and self._adapter:
            return self._adapter.train(original, trainer, *args, **kwargs)
        return original(trainer, *args, **kwargs)

    def _decline(self, run: AdoptedRun, problem: str) -> None:
        """Leave the script a plain loop. Ends all ranks if that would begin a saved training again."""
        advice = f"Install {self.library.tested}, or a newer hpctrain"
        if run.checkpoint and (not run.trainer or run.checkpoint.state["trainer"] == self.library.name):
            error = SettingsError(
                f"{run.checkpoint.path} cannot be resumed: {problem}. {advice}. To begin again, use another run.dir"
            )
            end_after_failure(error, run.session.world, run)  # a script could catch it, and save untrained weights
        text = (
            f"{problem}, so the script runs as a plain loop: hpctrain writes no checkpoints, and a restart resumes "
            f"only from the script's own files. {advice}"
        )
        run.note(warning("no-checkpoints", text))
