"""`ValidationCheck`: whether a task has the validation data of its checkpoint.

What the data set holds is known at the start, but may differ although the samples do not, as names of temporary files
do. So its first sample must confirm that. What it reads from files shows in that sample too, when an evaluation reads
it. Random noise must not count then, so only those fields do that were equal in two evaluations or more.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.base.notes import warning
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checks.samples.resumed_samples import OTHER_SAMPLES
from hpctrain.checks.samples.sample_digest import Fields, SampleDigest, differing_fields, fields_of
from hpctrain.checks.samples.unused_lists import without_unused_lists
from hpctrain.run.loading.local_reader import ReadWatcher
from hpctrain.run.loading.torch_reader import SampleReader
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service
from hpctrain.torch_support.reachable import own_generators_kept

FORMAT = 1
_MOST_FURTHER_READS = 23  # a random flip often falls the same way a few times


class ValidationCheck(Service):
    """Only rank 0 has one."""

    def __init__(
        self, run: RunState, dataset: Any, reader: SampleReader, state: CheckpointState, *, may_change: bool
    ) -> None:
        """`state`: that of the checkpoint, or an empty one. `may_change`: the task saves state, such as a size."""
        self._may_change = may_change
        self._run = run
        self.digest = SampleDigest.of(dataset)
        self._first_sample: Fields = {}
        self._is_constant = False  # whether two evaluations have agreed on it
        self._has_read = False
        self.difference, self.has_changed = "", False
        stored = state.get("validation_digest", {})
        if stored.get("format") == FORMAT:
            earlier = SampleDigest(*stored["held"])
            self._first_sample, self._is_constant = stored["first_sample"], stored["is_constant"]
            self.difference, self.has_changed = self.digest.difference(earlier), self._differs_from(earlier, reader)
        if self.has_changed:
            self._first_sample, self._is_constant = {}, False
        reader.watch(_FirstSample(), self._compare)

    def _differs_from(self, earlier: SampleDigest, reader: SampleReader) -> bool:
        if not self.digest.difference(earlier):
            return False
        if self.digest.differs_in_indices(earlier):
            return True
        dataset = reader.dataset
        with suppress(Exception), generators_kept(), own_generators_kept(dataset):  # an evaluation reports it
            if self._first_sample:
                return self._first_sample_differs(dataset)
            if not fields_of([dataset[0]]):  # it has no numbers that could confirm a difference
                return False
        # No evaluation had read it, so what the data set holds must decide.
        return bool(without_unused_lists(self.digest, dataset).difference(without_unused_lists(earlier, dataset)))

    def _first_sample_differs(self, dataset: Any) -> bool:
        """Fields that change from one read to the next are random, and do not count."""
        sample = fields_of([dataset[0]])
        differing = differing_fields(sample, self._first_sample)
        for _ in range(_MOST_FURTHER_READS):
            if not differing:
                break
            again = fields_of([dataset[0]])
            differing = [name for name in differing if again.get(name) == sample[name]]
        return bool(differing)

    def _compare(self, sample: Fields) -> None:
        if self._has_read:
            self._first_sample = {name: old for name, old in self._first_sample.items() if sample.get(name) == old}
            self._is_constant = True
        elif not self._is_constant or self._may_change:  # perhaps after the last evaluation before the save
            self._first_sample = sample
        elif differing_fields(sample, self._first_sample):
            self.has_changed, self._first_sample, self._is_constant = True, sample, False
            self._run.note(warning("resume-other-samples", OTHER_SAMPLES.format("the first validation sample differs")))
        else:  # another processor may round in another way
            self._first_sample = {name: sample[name] for name in self._first_sample if name in sample}
        self._has_read = True

    def state(self) -> CheckpointState:
        """See `Service`."""
        first_sample = {"first_sample": self._first_sample, "is_constant": self._is_constant}
        return {"validation_digest": {"format": FORMAT, "held": [*self.digest], **first_sample}}


class _FirstSample(ReadWatcher):
    def needs_samples(self, indices: Sequence[Any]) -> bool:
        return bool(indices[0] == 0)

    def after_samples(self, indices: Sequence[Any], samples: Any) -> Fields | None:
        with suppress(Exception):  # such as for a sparse tensor
            if indices[0] == 0 and isinstance(samples, list) and len(samples) == len(indices):
                return fields_of(samples[:1])
        return None
