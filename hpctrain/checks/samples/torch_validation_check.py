"""`ValidationCheck`: whether a task has the validation data of its checkpoint.

What the data set holds is known at the start. What it reads from files shows in its first sample, when an evaluation
reads that. Random noise must not count, so only those fields do that were equal in two evaluations or more.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from hpctrain.base.notes import warning
from hpctrain.checks.samples.torch_resumed_samples import OTHER_SAMPLES, stored_digests
from hpctrain.checks.samples.torch_sample_digest import Fields, SampleDigest, differing_fields, fields_of
from hpctrain.run.loading.torch_reader import ReadWatcher, SampleReader
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service

FORMAT = 1


class ValidationCheck(Service):
    """Only rank 0 has one.

    Attributes:
        expected: the constant fields of the first sample in the checkpoint, until they are compared.
    """

    def __init__(self, run: RunState, dataset: Any, reader: SampleReader, state: Mapping[str, Any]) -> None:
        """`state`: that of the checkpoint, or an empty one."""
        self._run = run
        self.digest = SampleDigest.of(dataset)
        self._first_sample: Fields | None = None
        self._constant: Fields = {}
        earlier = stored_digests(state).get("0", [])[1:]  # all that 0.5.0 has
        stored = state.get("validation_digest", {})
        if stored.get("format") == FORMAT:
            earlier, self._constant = [SampleDigest(*stored["held"])], stored["first_sample"]
        self.has_changed = any(map(self.digest.difference, earlier))
        if self.has_changed:
            self._constant = {}
        self.expected = self._constant
        reader.watch(_FirstSample(), self._compare)

    def _compare(self, sample: Fields) -> None:
        if differing_fields(sample, self.expected):
            self.has_changed, self._constant = True, {}
            self._run.note(warning("resume-other-samples", OTHER_SAMPLES.format("the first validation sample differs")))
        self.expected = {}
        if self._first_sample is None:
            self._first_sample = sample
        else:
            self._constant = {name: field for name, field in self._first_sample.items() if sample.get(name) == field}
            self._first_sample = self._constant

    def state(self) -> dict[str, Any]:
        """See `Service`."""
        return {"validation_digest": {"format": FORMAT, "held": [*self.digest], "first_sample": self._constant}}


class _FirstSample(ReadWatcher):
    def after_samples(self, indices: Sequence[Any], samples: Any) -> Fields | None:
        with suppress(Exception):  # such as for a sparse tensor
            if indices[0] == 0 and isinstance(samples, list) and len(samples) == len(indices):
                return fields_of(samples[:1])
        return None
