"""`ResumedSamples`: warns if a resume has other samples than its checkpoint, as after a split without a seed.

Data sets are compared as the script makes them, since it may change them later on purpose. They have no names, so their
order counts. If an edit has added or removed one, a warning needs a saved one that is gone, and one that is new.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from hpctrain.base.notes import named_note, warning
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checks.samples.sample_digest import SampleDigest
from hpctrain.checks.samples.unused_lists import without_unused_lists
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service
from hpctrain.torch_support.loaded import from_torch

FORMAT = 2
OTHER_SAMPLES = (
    "the data are not those of the checkpoint ({}), so the model may be validated on samples that it has learned. "
    "Unless you have changed them on purpose, seed the split, sort lists of files, and start a new run"
)


class ResumedSamples(Service):
    """Only rank 0 looks at the data, and nothing communicates."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        state = run.checkpoint.state if run.checkpoint else {}
        stored = state.get("sample_digests", {})
        self._trainings: dict[str, list[SampleDigest]] = {}  # by their numbers
        if stored.get("format") == FORMAT:
            for number, digests in stored["trainings"].items():
                self._trainings[number] = [SampleDigest(*digest) for digest in digests]
        elif stored:
            self._note_not_compared("a newer version of hpctrain has written the checkpoint")
        # An unchanged script may give each rank a data set with only its part.
        self._may_differ_in_length = run.is_adopted and state.get("world_size") != run.world.size
        self._training = ""
        self._saved: list[SampleDigest] = []
        self._unmatched: dict[int, Callable[[], SampleDigest]] = {}  # by their places among the present digests

    @classmethod
    def of(cls, run: RunState) -> ResumedSamples:
        """Return that of a run, which gets it with its first data set."""
        if not any(isinstance(service, cls) for service in run.services):
            run.services.insert(0, cls(run))
        return next(service for service in run.services if isinstance(service, cls))

    def knows(self, training: int) -> bool:
        """Return whether this start or an earlier one has added data sets to a training."""
        return str(training) in self._trainings

    def add(self, dataset: Any, sampler: Any = None, training: int = 0, *, with_content: bool = True) -> None:
        """Before the first step of a training. Without content, only the length and the indices count."""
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

    def _note_not_compared(self, cause: str) -> None:
        self._run.note(named_note("samples-not-compared", f"a resume cannot notice other samples, since {cause}"))

    def _conclude(self) -> None:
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
                gone = [saved for saved in gone if saved.length == present[place].length]
            if not gone:
                continue
            digest = take()  # the checkpoint may have restored the split meanwhile
            if all(map(digest.difference, gone)):
                differences.append(digest.difference(gone[0]))
            else:
                present[place] = digest
        if differences:
            self._run.note(warning("resume-other-samples", OTHER_SAMPLES.format(differences[-1])))

    def after_step(self, record: object, snapshots: object) -> None:
        """See `Service`."""
        self._conclude()

    def summary_of_results(self) -> dict[str, Any]:
        """A resume without a step may still evaluate."""
        self._conclude()
        return {}

    def state(self) -> CheckpointState:
        """See `Service`."""
        trainings = {number: [*map(list, digests)] for number, digests in self._trainings.items()}
        return {"sample_digests": {"format": FORMAT, "trainings": trainings}}


def _digest_of(dataset: Any, *, with_content: bool) -> SampleDigest:
    """Unlike ranks, a resume has no samples that could confirm a difference, so it leaves out what has no effect."""
    return without_unused_lists(SampleDigest.of(dataset, with_content=with_content), dataset)
