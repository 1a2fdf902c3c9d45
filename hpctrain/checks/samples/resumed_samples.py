"""`ResumedSamples`: refuses a resume that has other samples than its checkpoint, as after a split without a seed.

A difference that may be harmless gets a warning: see `sample_sets.py`.

Data sets are compared as the script makes them, since it may change them later on purpose. They have no names, so their
order counts. If an edit has added or removed one, a difference needs a saved one that is gone, and a new one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import starmap
from typing import Any, NamedTuple

from hpctrain.base.notes import named_note, warning
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checks.samples.sample_digest import SampleDigest
from hpctrain.checks.samples.sample_sets import SampleSets, has_other_samples, sample_sets
from hpctrain.checks.samples.unused_lists import without_unused_lists
from hpctrain.errors import DataError
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service
from hpctrain.torch_support.loaded import from_torch

FORMAT = 2
OTHER_SAMPLES = (
    "the data are not those of the checkpoint ({}), so the model may be validated on samples that it has learned. "
    "Unless you have changed them on purpose, seed the split, sort lists of files, and start a new run"
)


class _Data(NamedTuple):
    digest: SampleDigest
    sets: SampleSets | None  # stored runs may lack them, and are then never refused

    def difference(self, other: _Data) -> str:
        return self.digest.difference(other.digest)


class ResumedSamples(Service):
    """Only rank 0 looks at the data, and only `confirm_resume` communicates."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        state = run.checkpoint.state if run.checkpoint else {}
        stored = state.get("sample_digests", {})
        self._trainings: dict[str, list[_Data]] = {}  # by their numbers
        if stored.get("format") == FORMAT:
            for number, digests in stored["trainings"].items():
                sets = stored.get("sets", {}).get(number) or [None] * len(digests)
                self._trainings[number] = [*map(_Data, starmap(SampleDigest, digests), sets)]
        elif stored:
            self._note_not_compared("a newer version of hpctrain has written the checkpoint")
        # An unchanged script may give each rank a data set with only its part.
        self._may_differ_in_length = run.is_adopted and state.get("world_size") != run.world.size
        self._may_have_grown = False
        self._training = ""
        self._saved: list[_Data] = []
        self._unmatched: dict[int, Callable[[], _Data]] = {}  # by their places among the present digests

    @classmethod
    def of(cls, run: RunState) -> ResumedSamples:
        """Return that of a run, which gets it with its first data set."""
        if not any(isinstance(service, cls) for service in run.services):
            run.services.insert(0, cls(run))
        return next(service for service in run.services if isinstance(service, cls))

    def knows(self, training: int) -> bool:
        """Return whether this start or an earlier one has added data sets to a training."""
        return str(training) in self._trainings

    def add(
        self, dataset: Any, sampler: Any = None, training: int = 0, *, with_content: bool = True, may_grow: bool = False
    ) -> None:
        """Before the first step of a training. Without content, only the length and the indices count.

        `may_grow`: restored objects may decide its length, as in active learning. Another length is then no refusal.
        """
        if self._run.world.rank or self._run.settings.privacy.is_on:
            return
        if isinstance(dataset, from_torch("utils.data.IterableDataset")):
            return
        if self._training != str(training):
            self._conclude()
            self._training = str(training)
            self._saved = self._trainings.pop(self._training, [])
        present = self._trainings.setdefault(self._training, [])
        try:
            if isinstance(sampler, from_torch("utils.data.SubsetRandomSampler")):
                from torch.utils.data import Subset

                dataset = Subset(dataset, sorted(map(int, sampler.indices)))
            take = partial(_digest_of, dataset, with_content=with_content)
            digest, place = take(), len(present)
        except Exception as error:  # training may never ask for its length
            self._note_not_compared(f"looking at {type(dataset).__name__} has failed: {error}")
            return
        present.append(digest)
        if self._saved and all(map(digest.difference, self._saved[place : place + 1])):
            self._unmatched[place] = take
            self._run.services.set_active(self.after_step, True)
            self._may_have_grown |= may_grow and all(
                digest.digest.length != saved.digest.length for saved in self._saved
            )

    def _note_not_compared(self, cause: str) -> None:
        self._run.note(named_note("samples-not-compared", f"a resume cannot notice other samples, since {cause}"))

    def confirm_resume(self) -> None:
        """See `Service`."""
        may_differ = self._may_differ_in_length or self._may_have_grown
        may_refuse = self._run.loaded.job.data.changed == "refuse" and not may_differ
        self._run.world.rank_group.once(lambda: self._conclude(may_refuse=may_refuse))

    def _conclude(self, *, may_refuse: bool = False) -> None:
        present = self._trainings.get(self._training, [])
        differences = []
        while self._unmatched:
            place, take = self._unmatched.popitem()
            gone = self._saved[place : place + 1]
            if len(present) != len(self._saved):
                if not all(map(present[place].difference, self._saved)):
                    continue
                gone = [saved for saved in self._saved if all(digest.difference(saved) for digest in present)]
            if self._may_differ_in_length:
                gone = [saved for saved in gone if saved.digest.length == present[place].digest.length]
            if not gone:
                continue
            digest = take()  # the checkpoint may have restored the split meanwhile
            if not all(map(digest.difference, gone)):
                present[place] = digest
            elif may_refuse and all(_is_certain(digest, saved) for saved in gone):
                raise DataError(
                    f"the data are not those of the checkpoint ({digest.difference(gone[0])}), so the model could be "
                    "validated on samples that it has learned. If the data are split or drawn without a seed, give "
                    "them one, and start again in another directory. If you have changed them on purpose, or the "
                    "script computes them from a tracked value, set data.changed=accept"
                )
            else:
                differences.append(digest.difference(gone[0]))
        if differences:
            self._run.note(warning("resume-other-samples", OTHER_SAMPLES.format(differences[-1])))

    def after_step(self, ended: object, snapshots: object) -> None:
        """See `Service`."""
        self._conclude()
        self._run.services.set_active(self.after_step, False)

    def summary_of_results(self) -> dict[str, Any]:
        """A resume without a step may still evaluate."""
        self._conclude()
        return {}

    def state(self) -> CheckpointState:
        """See `Service`."""
        # A branch saves before its first step. If it is then refused, so must be its next start.
        known = {**self._trainings, self._training: self._saved} if self._unmatched else self._trainings
        trainings = {number: [[*data.digest] for data in datasets] for number, datasets in known.items()}
        sets = {number: [data.sets for data in datasets] for number, datasets in known.items()}
        return {"sample_digests": {"format": FORMAT, "trainings": trainings, "sets": sets}}


def _is_certain(data: _Data, saved: _Data) -> bool:
    if data.sets is None or saved.sets is None:
        return False
    return has_other_samples(data.digest, data.sets, saved.digest, saved.sets)


def _digest_of(dataset: Any, *, with_content: bool) -> _Data:
    """Unlike ranks, a resume has no samples that could confirm a difference, so it leaves out what has no effect."""
    digest = without_unused_lists(SampleDigest.of(dataset, with_content=with_content), dataset)
    return _Data(digest, sample_sets(dataset, with_content=with_content))
