"""`PrivateRun`: opens the privacy budget of a run, and puts it into checkpoints and the summary."""

from __future__ import annotations

from typing import Any

from hpctrain.checkpoint.state import CheckpointState
from hpctrain.errors import SettingsError
from hpctrain.privacy.budget import PrivacyBudget
from hpctrain.privacy.ledger import LedgerFiles
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service


class PrivateRun(Service):
    """It sets `run.privacy`."""

    def __init__(self, run: RunState) -> None:
        """Raises InputError on all ranks."""
        if run.is_adopted:
            raise SettingsError(
                "privacy needs a job or hpctrain.Run: the gradients of an unchanged script get no noise"
            )
        files = LedgerFiles(*run.run_dir.privacy, run.run_dir.key)
        state = run.checkpoint.state if run.checkpoint else None
        ranks, continues = run.session.world.ranks, run.settings.run.resume != "no"
        is_branch = not run.loaded.start.keeps_history
        self._budget = PrivacyBudget(
            run.settings.privacy, files, state, ranks, run.note, continues=continues, is_branch=is_branch
        )
        run.privacy = self._budget

    def state(self) -> CheckpointState:
        """See `Service`."""
        return {"privacy": self._budget.state()}

    def summary_of_results(self) -> dict[str, Any]:
        """See `Service`."""
        return {"privacy": self._budget.summary()}


def budget_of(run: RunState) -> PrivacyBudget:
    """The whole budget of a private run, of which `run.privacy` declares only what the loops read."""
    assert isinstance(run.privacy, PrivacyBudget)
    return run.privacy
