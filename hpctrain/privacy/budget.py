"""`PrivacyBudget`: the samples and the noise of each step of a run, and the epsilon that they have spent."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from importlib.util import find_spec
from math import inf
from typing import Any

import numpy as np

from hpctrain.base.notes import warning
from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.job.settings import Privacy
from hpctrain.layout.rank_group import RankGroup
from hpctrain.privacy.accountant import Accountant, is_used_up
from hpctrain.privacy.keystream import poisson_sample
from hpctrain.privacy.ledger import Ledger, LedgerFiles, check_format

_AGAIN = "start again in another directory"
_LOST_STEPS = (
    "set privacy.lost_steps to the number of steps that it made after the checkpoint, or to 0 if nobody has seen "
    "weights or metrics of these steps"
)


class PrivacyBudget:
    """All ranks call each method, except `sample` and `seed`, and get the same errors. Only a new step writes files.

    Attributes:
        noise, total_steps: the multiplier of new steps, and the length of the run, from `plan` on.
        batch_size: the expected one, from `set_sampling` on.
    """

    batch_size: int
    _num_samples: int

    def __init__(
        self,
        settings: Privacy,
        files: LedgerFiles,
        checkpoint_state: Mapping[str, Any] | None,
        ranks: RankGroup,
        note: Callable[[str], None],
        *,
        continues: bool,
        is_branch: bool = False,
    ) -> None:
        """Raises InputError.

        `continues`: whether earlier steps in the directory are those of this run. `is_branch`: whether the checkpoint
        is that of another run, which has its own budget.
        """
        self.settings, self._files, self._ranks, self._note = settings, files, ranks, note
        saved = (checkpoint_state or {}).get("privacy", {})
        if checkpoint_state is not None:
            _check_continued(settings, saved)
        ranks.each(_check_installed)
        self.ledger: Ledger = self._of_rank_0(
            lambda: Ledger(files.read() if continues else None, saved, settings.test_key)
        )
        self.noise, self.total_steps = settings.noise or self.ledger.last_noise, 0
        self._num_samples, self.batch_size = self.ledger.content["sampling"] or (1, 0)
        self._is_test = bool(settings.test_key or saved.get("has_test_key") or self.ledger.content.get("has_test_key"))
        self.ledger.content["has_test_key"] = self._is_test
        self._is_written = False
        self._num_assumed = 0  # lost steps of which the user has not given the number
        self._most = inf  # the epsilon at the end of the plan
        self._is_first_start = not saved and self.ledger.is_new
        # A checkpoint that lacks the planned length of its run allows no bound of the lost steps.
        has_lost_ledger = bool(saved) and self.ledger.is_new and not is_branch
        can_count = "total_steps" in saved or settings.lost_steps != "auto"
        self._before_loss = saved if has_lost_ledger and can_count else {}
        if saved and self.ledger.is_new and not self._before_loss:
            note(
                warning(
                    "privacy-uncounted",
                    f"privacy: {files.key.parent} has no ledger of this checkpoint, so epsilon counts only its steps: "
                    "do not release anything that the earlier run has computed after it",
                )
            )
        if not continues and self._of_rank_0(files.key.exists):
            note(
                warning(
                    "privacy-uncounted",
                    f"privacy: this is a new run, whose epsilon does not count the earlier one in {files.key.parent}: "
                    "if you have released anything of that, add its epsilon and delta",
                )
            )
        if self._is_test:
            note(
                warning(
                    "privacy-test-key",
                    "privacy: THIS RUN IS NOT PRIVATE, because anybody can compute the noise of privacy.test_key",
                )
            )

    def _of_rank_0(self, work: Callable[[], Any]) -> Any:
        return self._ranks.collect(lambda: None if self._ranks.rank else work())[0]

    @property
    def _accountant(self) -> Accountant:
        return Accountant(self.settings.accountant, self.batch_size / self._num_samples, self.settings.delta)

    def set_sampling(self, num_samples: int, batch_size: int) -> None:
        """Raises SettingsError if the run has another one."""
        sampling = [num_samples, min(batch_size, num_samples)]
        if self.ledger.content["sampling"] not in (None, sampling):
            raise SettingsError(
                f"the privacy budget of this run is for {self._num_samples:,} samples in batches of "
                f"{self.batch_size:,}, not for {num_samples:,} in batches of {batch_size:,}: restore them, or {_AGAIN}"
            )
        delta = self.settings.delta
        if delta * num_samples >= 1 and self._is_first_start and "delta" not in self.settings.model_fields_set:
            raise SettingsError(
                f"the default privacy.delta={delta:g} would let whole samples leak, because it is not below "
                f"1/{num_samples:,}: set privacy.delta=1e-{len(str(num_samples))} or less"
            )
        self._num_samples, self.batch_size = self.ledger.content["sampling"] = sampling

    def set_program(self, program: str, initial_weights: str, *, may_replay: bool) -> None:
        """Call it before samples are drawn; see `Ledger.set_program`."""
        ledger = self.ledger
        ledger.set_program(program, initial_weights, may_replay=may_replay and self.settings.replay)
        if ledger.first_new_step > ledger.step:
            self._note(f"privacy: steps {ledger.step + 1:,} to {ledger.first_new_step:,} are replayed at no cost")
        if (num_others := ledger.history.total() - ledger.first_new_step) > 0:
            self._note(f"privacy: epsilon also counts {num_others:,} steps of earlier starts that are not replayed")

    def plan(self, total_steps: int) -> None:
        """Choose the noise for a run of this length; 0: it is not known. Raises SettingsError."""
        settings, self.total_steps = self.settings, total_steps
        if self._before_loss:
            self._count_lost_steps()
        self.noise, self._most = self._of_rank_0(self._planned)
        end = f": epsilon {self._most:.4g} at delta {settings.delta:g} after {total_steps:,} steps" * bool(total_steps)
        self._note(
            f"privacy: noise {self.noise:.4g}, clipping norm {settings.clip_norm:g}, sampling rate "
            f"{self._accountant.rate:.4g}{end}"
        )
        if settings.delta * self._num_samples >= 1:
            self._note(
                warning(
                    "privacy-delta",
                    f"privacy.delta={settings.delta:g} lets whole samples leak: keep it below 1/{self._num_samples}",
                )
            )

    def _count_lost_steps(self) -> None:
        """The run may have gone on after its checkpoint, and released results of these steps, before it was lost."""
        saved, number = self._before_loss, self.settings.lost_steps
        if number == "auto":
            if not (end := max(saved["total_steps"], self.total_steps)):
                error = SettingsError(
                    f"{self._files.key} is lost, and the run has no planned length that limits its steps: {_LOST_STEPS}"
                )
                error.is_everywhere = True
                raise error
            number = max(end - saved["next_step"], 0)
            self._num_assumed = number
        self.ledger.add_lost_steps(number, saved["noise"])
        self._before_loss = {}
        if self._num_assumed:
            self._note(
                f"privacy: {self._files.key} is lost, so epsilon also counts all {number:,} steps that the run may "
                "have made after its checkpoint; privacy.lost_steps gives their real number"
            )

    def _planned(self) -> tuple[float, float]:
        budget, accountant, noise = self.settings.epsilon, self._accountant, self.noise
        history_with = partial(self.ledger.history_until, self.total_steps)
        if budget and not self.total_steps:
            raise SettingsError(
                "privacy.epsilon needs the length of the run: loop over run.epochs() or run.steps(), or set "
                "training.max_steps"
            )
        spent = accountant.epsilon(self.ledger.history)
        if history_with(1.0) == self.ledger.history:
            return noise, spent
        if not self.settings.noise:
            noise = inf if is_used_up(budget, spent) else accountant.find_noise(budget, history_with, noise or 1.0)
        most = accountant.epsilon(history_with(noise)) if noise < inf else inf
        if budget and most > budget and self._num_assumed:
            raise SettingsError(
                f"{self._files.key} is lost, and privacy.epsilon={budget:g} is used up if the run has made all "
                f"{self._num_assumed:,} steps after its checkpoint: {_LOST_STEPS}"
            )
        if budget and most > budget:
            needed = f"; with privacy.noise={noise:g} they would reach {most:.4g}" * (noise < inf)
            num_new = self.total_steps - self.ledger.first_new_step
            raise SettingsError(
                f"privacy.epsilon={budget:g} is too small for {num_new:,} further steps, "
                f"with {spent:.4g} spent so far{needed}: raise it to the budget of the whole run"
            )
        return noise, most

    def sample(self, step: int) -> np.ndarray:
        """The ids of the global batch of a step, from 0. Any rank and thread."""
        return poisson_sample(self.ledger.key_of_step(step, "samples"), self._num_samples, self._accountant.rate)

    def seed(self, step: int, *purpose: str | int) -> int:
        """A secret seed for other random numbers of a step. Any rank and thread."""
        return int.from_bytes(self.ledger.key_of_step(step, *purpose)[:7])

    def spend(self, sketch: np.ndarray) -> tuple[bytes, float]:
        """Record the next step, whose gradient has this sketch; returns the key and the multiplier of its noise."""
        ledger = self.ledger
        if ledger.step < ledger.first_new_step:
            return ledger.replay(sketch)
        if self._most == inf:
            self.plan(0)
        if self.settings.epsilon and ledger.step >= self.total_steps:
            error = SettingsError(
                f"privacy.epsilon={self.settings.epsilon:g} was planned for {self.total_steps:,} batches, and the "
                "loop wants another: make one pass in each epoch of one run.epochs(), or set only privacy.noise"
            )
            error.is_everywhere = True
            raise error
        if not self._is_written:
            self._of_rank_0(lambda: self._files.write(ledger.content, ledger.num_entries))
            self._is_written = True
        key, entry = ledger.spend(sketch, self.noise)
        if not self._ranks.rank:
            self._files.append(entry)
        return key, self.noise

    @property
    def epsilon(self) -> float:
        """A bound of what is spent so far that is cheap to compute."""
        bound = self._accountant.rdp_epsilon(self.ledger.history)
        return min(bound, self._most) if self.ledger.step <= self.total_steps else bound

    def summary(self) -> dict[str, Any]:
        """The entry `privacy` of summary.json."""
        return self._spent(self._accountant.epsilon(self.ledger.history))

    def _spent(self, epsilon: float) -> dict[str, Any]:
        return {
            "epsilon": epsilon,
            "delta": self.settings.delta,
            "noise": self.noise,
            "sampling_rate": self._accountant.rate,
            "steps": self.ledger.history.total(),
            "accountant": self.settings.accountant,
            **({"has_test_key": True} if self._is_test else {}),
        }

    def state(self) -> dict[str, Any]:
        """The entry `privacy` of a checkpoint, which the journal on the disk then covers."""
        if self._is_written and not self._ranks.rank:
            self._files.append(b"", sync=True)
        return {**self._spent(self.epsilon), **self.ledger.state(), "total_steps": self.total_steps}


def _check_continued(settings: Privacy, saved: Mapping[str, Any]) -> None:
    if not saved:
        raise SettingsError(
            f"the checkpoint was trained without privacy, so no epsilon would hold for its samples: {_AGAIN}; if they "
            "are public, from its weights (training.initial_weights)"
        )
    check_format(saved, "the privacy budget of the checkpoint")
    if not settings.is_on:
        raise SettingsError(
            f"the run is private, with epsilon {saved['epsilon']:.4g} so far: continue it with privacy.epsilon or "
            f"privacy.noise, or {_AGAIN}"
        )


def _check_installed() -> None:
    if missing := [name for name in ("torch", "opacus", "cryptography") if not find_spec(name)]:
        raise EnvironmentProblem(f"privacy needs {' and '.join(missing)}: pip install 'hpctrain[privacy]'")
