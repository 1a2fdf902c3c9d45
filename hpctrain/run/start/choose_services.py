"""Which services the settings and the launcher ask for. Each is imported only by a run that has it.

No other file of `run/` imports a service. A run registers each one for closing before it asks for the next.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.supervision import supervision
from hpctrain.run.start.evidence import RunEvidence

if TYPE_CHECKING:
    from hpctrain.run.run_state import RunState
    from hpctrain.run.script_loop import ScriptLoop
    from hpctrain.run.service import Service

_NEEDED_BY_EXPORTERS = {
    "tensorboard": ("tensorboardX", "hpctrain[live]"),
    "mlflow": ("mlflow", "hpctrain[mlflow]"),
    "prometheus": ("prometheus_client", "hpctrain[live]"),
    "wandb": ("wandb", "hpctrain[wandb]"),
}


def check_installed(kinds: Sequence[str]) -> None:
    """Raise EnvironmentProblem if an entry of run.metrics_to needs a package that is not installed. Imports nothing."""
    for kind in kinds:
        module, extra = _NEEDED_BY_EXPORTERS[kind]
        if find_spec(module) is None:
            raise EnvironmentProblem(f'run.metrics_to contains "{kind}", which needs {module}: pip install "{extra}"')


def evidence_with_backup(run: RunEvidence, place: str) -> RunEvidence:
    """The evidence with what the store of backups at this place shows. Raises HpctrainError."""
    from hpctrain.services.backup import find

    return find.evidence_with_backup(run, place)


def check_backup_is_mounted(place: str, directory: Path) -> None:
    """Raise SettingsError if the store of backups at this place seems to be on a disk that is away."""
    from hpctrain.services.backup import find

    find.check_is_mounted(place, directory)


def directories_with_backup(folder: Path, place: str) -> set[str]:
    """The names of the run directories in this folder that have a backup at this place. Raises HpctrainError."""
    from hpctrain.services.backup import find

    return find.directories_with_backup(folder, place)


def services_before_checkpoint(run: RunState) -> Iterator[Service]:
    """Open the services that take part in finding the checkpoint, and the one that must close last. All ranks."""
    if not run.is_adopted and (handlers := run.stop_request.foreign_handlers()):
        from hpctrain.services.foreign_handlers import ForeignHandlers

        yield ForeignHandlers(run, handlers)
    if run.settings.checkpoint.backup:
        from hpctrain.services.backup.run_backup import BackupService

        yield BackupService(run)


def services_after_checkpoint(run: RunState) -> Iterator[Service]:
    """Open the services that need the checkpoint. Privacy comes first, because it may refuse the start. All ranks."""
    if run.settings.privacy.is_on or (run.checkpoint and "privacy" in run.checkpoint.state):
        from hpctrain.services.private.private_run import PrivateRun

        yield PrivateRun(run)
    if files := supervision():
        from hpctrain.services.supervised import SupervisedRun

        yield SupervisedRun(run, files)
    if orders := rehearsal_orders():
        from hpctrain.services.recording.recorder import RehearsalRecorder

        yield RehearsalRecorder(run, orders)
    if run.settings.run.metrics_to:
        from hpctrain.services.exporters.exports import Exporters

        yield Exporters(run)
    if run.settings.run.profile:
        from hpctrain.services.profile import Profile

        yield Profile(run)


def services_of_script(loop: ScriptLoop) -> Iterator[Service]:
    """Open the services that follow or change the loop of a script. All ranks."""
    if loop.run.settings.run.checks:
        from hpctrain.checks.script_checks import ScriptChecks

        loop.checks = ScriptChecks(loop)
        yield loop.checks
    if loop.run.privacy:
        from hpctrain.services.private.torch_private_loop import PrivateLoop

        yield PrivateLoop(loop)
