"""`Canary`: records a small experiment in a checkpoint, and repeats it on a model that was rebuilt from that.

The entry "canary" of a checkpoint's state has:

    format             version of this layout: see `migrations/canary.py`
    facts, arguments, origins, attributes, annealed    see `Probe`
    kind, ids          the samples: see `Probe.choose`
    given, inputs      sketches of these samples: see `ProbeSamples`
    trained            the position, "given" and "patterns" of a batch that was trained on
    outputs            sketches of what the model computed for them
    rounding           the relative error of one operation
    ema                whether the model had the moving average of its weights
    omitted            why it has no outputs, and perhaps no samples
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import dataclass
from typing import Any, Final

from hpctrain.checkpoint.state import CheckpointState
from hpctrain.data.batch import Batch
from hpctrain.launch.environment import is_cupy_tf32_on
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.migrations.canary import FORMAT, READ_FORMATS, migrated
from hpctrain.train.canary.probe import GIVEN_TOLERANCE, NotComputedError, Probe, SkippedError, agreed
from hpctrain.train.canary.sketch import Sketches, is_real, named_arrays, relative_errors, sketch_arrays, summed
from hpctrain.train.canary.verdicts import CanaryVerdict, CanaryVerdicts
from hpctrain.train.outputs import SampleOutputs

ENTRY: Final = "canary"

_OUTPUT_SUMS = 8
_ROUNDING = {"bfloat16": 4e-3, "float16": 1e-3, "tf32": 1e-3}
_LEAST_ROUNDING = 1e-5  # long sums in float32 lose two digits
_DEPTH_FACTOR = 25  # errors add up over the layers
_RESPONSE_FACTOR = 5  # for the change of the outputs when the inputs get errors of rounding
_NUM_SHAKES = 3


@dataclass(frozen=True)
class Canary:
    """All ranks of the `probe` call each method, and get the same result, except from `record`.

    Attributes:
        compute: the outputs of a batch. Of several replicas only one returns any.
        options: the names in `task.options`.
        is_divided: whether ranks wait for each other in `compute`, so that none can go on after an exception.
    """

    probe: Probe
    module: Any
    compute: Callable[[Batch], list[SampleOutputs]]
    options: Collection[str] = ()
    is_divided: bool = False

    def record(self, most_samples: int, note: Callable[[str], None], *, has_ema: bool) -> dict[str, Any]:
        """Return the entry for a checkpoint. A failure must not prevent a save, so it is only a `note`.

        Only rank 0 gets the whole entry, since it alone writes the state. Other replicas make the pass too, because
        a user's model may communicate.
        """
        probe = copy(self.probe)
        probe.ranks = ALONE
        entry = {"format": probe.format, "facts": probe.facts, "arguments": probe.arguments, "origins": probe.origins}
        entry |= {"attributes": probe.attributes(), "annealed": probe.annealed()}
        try:
            kind, ids = probe.choose(most_samples)
            chosen = {**entry, "kind": kind, "ids": ids}
            samples = probe.read(chosen)
            entry = chosen | samples.sketches
            with self._passes(self.probe.ranks if self.is_divided else ALONE) as outputs_of:
                outputs, rounding = outputs_of(samples.batch)
            entry |= {"outputs": outputs, "rounding": rounding, "ema": has_ema}
        except NotComputedError as reason:
            entry["omitted"] = str(reason)
            if not isinstance(reason, SkippedError):
                note(f"later commands cannot check the model, because its canary has failed: {reason}")
        return entry

    def check(self, state: CheckpointState, *, has_ema: bool) -> CanaryVerdict | None:
        """Compare with the canary in the state of the loaded checkpoint; None if no difference is known."""
        verdicts = self.verdicts(state)
        if reason := why_unusable(state):
            return verdicts.unchecked(reason)
        of_script = state.get("run", {}).get("identity", {}).get("statement", {}).get("arguments", {})
        entry = migrated(state[ENTRY])
        try:
            verdict = self.probe.ranks.once(verdicts.other_facts) or self._compare(entry, verdicts, has_ema)
            verdict = verdict or verdicts.other_defaults({*self.options, *of_script})
        except SkippedError as reason:
            verdict = verdicts.unchecked(str(reason)) if verdicts.causes() else None
        except NotComputedError as reason:
            verdict = verdicts.unchecked(str(reason))
        return self.probe.ranks.once(lambda: verdict)

    def verdicts(self, state: CheckpointState) -> CanaryVerdicts:
        """Return those for the checkpoint with this state."""
        return CanaryVerdicts(state.get("step", 0), state.get(ENTRY, {}), self.probe)

    def _compare(self, entry: Mapping[str, Any], verdicts: CanaryVerdicts, has_ema: bool) -> CanaryVerdict | None:
        if "given" not in entry:
            raise SkippedError(entry["omitted"])
        samples = self.probe.read(entry)
        errors = relative_errors(entry["given"], samples.sketches["given"])
        if differing := [name for name, error in errors.items() if error > GIVEN_TOLERANCE]:
            if names := self.probe.prepared_otherwise(entry, samples, differing):
                return verdicts.other_samples(names[0], errors[names[0]])
            return verdicts.unchecked(f"the {entry['kind']} samples are others, or random, or prepared otherwise")

        if "omitted" in entry:
            raise SkippedError(entry["omitted"])
        before, present = entry["inputs"], samples.sketches.get("inputs", {})
        errors |= relative_errors(before, present)
        input_error = max(errors.values(), default=0.0)
        if before.keys() != present.keys() or input_error > GIVEN_TOLERANCE:
            raise SkippedError("the inputs that step() gave it could not be made again")
        if has_ema != entry["ema"]:
            return verdicts.unchecked(f"its canary is of the {'moving average' if entry['ema'] else 'plain weights'}")
        return self._compare_outputs(entry, verdicts, samples.batch, input_error)

    def _compare_outputs(
        self, entry: Mapping[str, Any], verdicts: CanaryVerdicts, batch: Batch, input_error: float
    ) -> CanaryVerdict | None:
        """No tolerance fits all models: beyond a small one, the model shows how it responds to errors of rounding.

        Since each of these passes has other seeds, random outputs are within their own tolerance.
        """
        before = entry["outputs"]
        has_real_inputs = any(is_real(array) for _, array in named_arrays(vars(batch).get("collated", batch.inputs)))
        least_norm = 0.0 if has_real_inputs else 1.0  # tokens cannot be shaken, and small logits have errors too
        with self._passes(self.probe.ranks) as outputs_of:
            outputs, rounding = outputs_of(batch)
            if before and not before.keys() & outputs.keys():
                return verdicts.unchecked("it returns its outputs in another form")
            rounding = max(rounding, entry["rounding"], input_error)
            errors = relative_errors(before, outputs, least_norm)
            excess = {name: error - _DEPTH_FACTOR * rounding for name, error in errors.items()}
            differing = [name for name in excess if excess[name] > 0]
            if differing and max(relative_errors(outputs, outputs_of(batch)[0]).values(), default=0.0) > rounding:
                raise SkippedError("its outputs change from call to call")

            for draw in range(1, _NUM_SHAKES + 1):
                if differing:
                    shaken, _ = outputs_of(self.probe.shaken(batch, rounding, draw))
                    responses = relative_errors(outputs, shaken, least_norm)
                    differing = [name for name in differing if excess[name] > _RESPONSE_FACTOR * responses.get(name, 0)]
        return verdicts.other_outputs(differing[0], errors[differing[0]]) if differing else None

    @contextmanager
    def _passes(self, ranks: RankGroup) -> Iterator[Callable[[Batch], tuple[Sketches, float]]]:
        """Context that leaves no trace, with a function that returns the outputs of a batch, and their rounding."""
        formats = set[str]()

        def sketch_outputs(batch: Batch) -> list[Sketches]:
            ids, pieces = batch.ids.tolist(), []
            for computed in self.compute(batch):
                places = [*map(ids.index, computed.ids.tolist())]
                arrays = self.probe.compared(computed)
                pieces.append(sketch_arrays(arrays, places, len(ids), _OUTPUT_SUMS, only_real=True))
            return pieces

        def outputs_of(batch: Batch) -> tuple[Sketches, float]:
            pieces = sketch_outputs(batch) if self.is_divided else agreed(ranks, lambda: sketch_outputs(batch))
            of_ranks = ranks.gather((pieces, formats))
            roundings = [_ROUNDING.get(name, 0.0) for _, names in of_ranks for name in names]
            return summed([piece for pieces, _ in of_ranks for piece in pieces]), max([_LEAST_ROUNDING, *roundings])

        with self.probe.kept(), ExitStack() as stack:
            if hasattr(self.module, "register_forward_hook"):
                from hpctrain.train.canary.torch_trial import canary_pass

                agreed(ranks, lambda: stack.enter_context(canary_pass(self.module, formats)))
            elif is_cupy_tf32_on():
                formats.add("tf32")
            yield outputs_of


def why_unusable(state: CheckpointState) -> str:
    """Say why the checkpoint with this state has no canary that can be read; empty if it has one."""
    entry = state.get(ENTRY)
    if entry is None:
        return "it was saved without a canary"
    if entry.get("format") not in READ_FORMATS:
        return f"its canary has format {entry.get('format')!r}, but this version reads 1 to {FORMAT}"
    return ""
