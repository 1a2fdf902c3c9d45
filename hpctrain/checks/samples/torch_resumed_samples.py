"""`ResumedSamples`: warns if a resume has other samples than its checkpoint, as after a split without a seed.

Data sets are compared as the script makes them, since it may change them later on purpose. They have no names, so their
order counts. If an edit has added or removed one, a warning needs a saved one that is gone, and one that is new.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from torch.utils.data import IterableDataset, Subset, SubsetRandomSampler

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.base.notes import named_note, warning
from hpctrain.checks.samples.torch_sample_digest import NUM_READS, SampleDigest, indices_checksum, read_fields
from hpctrain.run.loading.torch_user_state import state_kept
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service

FORMAT = 1
_OF_WORKERS = ("num_workers", "worker_init_fn", "multiprocessing_context")
_OTHER_SAMPLES = (
    "the data are not those of the checkpoint ({}), so the model may be validated on samples that it has learned. "
    "Unless you have changed them on purpose, seed the split, sort lists of files, and start a new run"
)


class ResumedSamples(Service):
    """Only rank 0 reads samples, and nothing communicates."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        state = run.checkpoint.state if run.checkpoint else {}
        stored = state.get("sample_digests", {})
        self._trainings: dict[str, list[Any]] = {**stored["trainings"]} if stored.get("format") == FORMAT else {}
        if stored and stored.get("format") != FORMAT:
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

    def add(self, dataset: Any, options: Mapping[str, Any], training: int = 0, *, reads: bool = True) -> None:
        """Before the first step of a training. `options`: of a DataLoader. Without `reads`, only indices count."""
        if self._run.world.rank or self._run.settings.privacy.is_on or isinstance(dataset, IterableDataset):
            return
        if self._training != str(training):
            self._conclude()
            self._training = str(training)
            self._saved = [SampleDigest(*digest) for digest in self._trainings.pop(self._training, ())]
        present = self._trainings.setdefault(self._training, [])
        with self._noting_failure(dataset):  # such as for a data set without a length
            if isinstance(options.get("sampler"), SubsetRandomSampler):
                dataset = Subset(dataset, sorted(map(int, options["sampler"].indices)))
            take = partial(self._digest, dataset, {name: options.get(name) for name in _OF_WORKERS}, reads)
            digest, place = take(), len(present)
            present.append(digest)
            if self._saved and all(map(digest.difference, self._saved[place : place + 1])):
                self._unmatched[place] = take

    def _digest(self, dataset: Any, options: Mapping[str, Any], reads: bool) -> SampleDigest:
        digest = SampleDigest(len(dataset), indices_checksum(dataset), [])
        if not reads:
            return digest
        alike = [saved for saved in self._saved if not digest.difference(saved)]
        undoing = nullcontext("") if options["num_workers"] else state_kept([dataset])
        with self._noting_failure(dataset), generators_kept(), undoing as obstacle:
            for num_reads in NUM_READS:
                if not obstacle:
                    digest = digest._replace(samples=read_fields(dataset, options, num_reads))
                if not (alike and all(map(digest.difference, alike))):
                    break
        return digest

    @contextmanager
    def _noting_failure(self, dataset: Any) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # training may never ask for the same
            self._note_not_compared(f"reading {type(dataset).__name__} has failed: {error}")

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
            self._run.note(warning("resume-other-samples", _OTHER_SAMPLES.format(differences[-1])))

    def after_step(self, record: object, snapshots: object) -> None:
        """See `Service`."""
        self._conclude()

    def summary_of_results(self) -> dict[str, Any]:
        """A resume without a step may still evaluate."""
        self._conclude()
        return {}

    def state(self) -> dict[str, Any]:
        """See `Service`."""
        trainings = {number: [*map(list, digests)] for number, digests in self._trainings.items()}
        return {"sample_digests": {"format": FORMAT, "trainings": trainings}}
