"""`Canary`: records a small experiment in a checkpoint, and repeats it on a model that was rebuilt from that.

The entry "canary" of a checkpoint's state has:

    format             version of this layout
    omitted            why it has nothing else, if so
    kind, ids          the samples: see `Probe.choose`
    given, outputs     sketches of these samples and of what the model computed for them
    rounding           the relative error of one operation
    ema                whether the model had the moving average of its weights
    facts, arguments, origins, attributes    see `Probe`
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.data.batch import Batch
from hpctrain.errors import HpctrainError
from hpctrain.launch.environment import is_cupy_tf32_on
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.train.canary.probe import Probe
from hpctrain.train.canary.sketch import Sketch, Sketches, is_real, named_arrays, sketch_arrays
from hpctrain.train.canary.verdicts import CanaryVerdict, CanaryVerdicts
from hpctrain.train.outputs import SampleOutputs

T = TypeVar("T")

ENTRY = "canary"
FORMAT = 1

_MOST_SAMPLES = 4
_GIVEN_SUMS, _OUTPUT_SUMS = 2, 8  # too few to recover the samples from
_GIVEN_TOLERANCE = 1e-3  # libraries decode and resize images with slightly other results
_ROUNDING = {"bfloat16": 4e-3, "float16": 1e-3, "tf32": 1e-3}
_LEAST_ROUNDING = 1e-5  # long sums in float32 lose two digits
_DEPTH_FACTOR = 25  # errors add up over the layers
_RESPONSE_FACTOR = 5  # for the change of the outputs when the inputs get errors of rounding
_NUM_SHAKES, _NUM_READS = 3, 8


class _NotComputed(Exception):
    """All ranks raise it if one cannot read or compute the samples."""


@dataclass(frozen=True)
class Canary:
    """All `ranks` call each method, and get the same result.

    Attributes:
        compute: the outputs of a batch, as an evaluation computes them. Of several replicas only one returns any.
        options: the names in `task.options`.
        is_divided: whether ranks wait for each other in `compute`, so that none can go on after an exception.
    """

    probe: Probe
    module: Any
    compute: Callable[[Batch], list[SampleOutputs]]
    options: Collection[str] = ()
    ranks: RankGroup = ALONE
    is_divided: bool = False

    def record(self, most_samples: int, *, has_ema: bool) -> dict[str, Any]:
        """Return the entry for a checkpoint. Samples that fail must not prevent a save, so it is then "omitted"."""
        probe = self.probe
        try:
            kind, ids = self._agreed(lambda: probe.choose(min(most_samples, _MOST_SAMPLES)))
            batch, given = self._read(kind, ids)
            assert batch is not None
            outputs, rounding = self._outputs(batch)
        except _NotComputed as reason:
            return {"format": FORMAT, "omitted": str(reason)}
        entry = {
            "format": FORMAT,
            "kind": kind,
            "ids": ids,
            "given": {name: sketch.as_json() for name, sketch in given.items()},
            "outputs": {name: sketch.as_json() for name, sketch in outputs.items()},
            "rounding": rounding,
            "ema": has_ema,
            "facts": probe.facts,
            "arguments": probe.arguments,
            "origins": probe.origins,
            "attributes": probe.attributes(),
        }
        return self.ranks.once(lambda: entry)

    def check(self, state: Mapping[str, Any], *, has_ema: bool) -> CanaryVerdict | None:
        """Compare with the canary in the state of the loaded checkpoint; None if all is the same."""
        verdicts = CanaryVerdicts(state.get("step", 0), state.get(ENTRY, {}), self.probe)
        if reason := why_unusable(state):
            return verdicts.unchecked(reason)
        try:
            verdict = self._compare(state[ENTRY], verdicts, has_ema)
        except _NotComputed as reason:
            return verdicts.unchecked(str(reason))
        of_script = state.get("run", {}).get("identity", {}).get("statement", {}).get("arguments", {})
        return verdict or verdicts.other_defaults({*self.options, *of_script})

    def _compare(self, entry: Mapping[str, Any], verdicts: CanaryVerdicts, has_ema: bool) -> CanaryVerdict | None:
        if verdict := self.ranks.once(verdicts.other_facts):
            return verdict

        kind, ids = entry["kind"], entry["ids"]
        batch, given = self._read(kind, ids)
        if batch is None:
            return verdicts.fewer_samples()
        errors = _relative_errors(_sketches(entry["given"]), given)
        if differing := {name: error for name, error in errors.items() if error > _GIVEN_TOLERANCE}:
            if not self.probe.may_be_shuffled and (name := self._not_random(kind, ids, given, [*differing])):
                return verdicts.other_samples(name, differing[name])
            return verdicts.unchecked(f"its {kind} samples differ, but they are random or come from a stream")
        if has_ema != entry["ema"]:
            return verdicts.unchecked(f"its canary is of the {'moving average' if entry['ema'] else 'plain weights'}")
        return self._compare_outputs(entry, verdicts, batch, max(errors.values(), default=0.0))

    def _not_random(self, kind: str, ids: list[int], given: Sketches, names: list[str]) -> str:
        """Return one of these arrays that is the same whenever it is read; empty if there is none."""
        for draw in range(1, _NUM_READS + 1):
            errors = _relative_errors(given, self._read(kind, ids, draw)[1])
            names = [name for name in names if errors.get(name) == 0]
            if not names:
                return ""
        return names[0]

    def _compare_outputs(
        self, entry: Mapping[str, Any], verdicts: CanaryVerdicts, batch: Batch, input_error: float
    ) -> CanaryVerdict | None:
        """No tolerance fits all models: beyond a small one, the model shows how it responds to errors of rounding.

        Since each of these passes has other seeds, random outputs are within their own tolerance.
        """
        has_real_inputs = any(is_real(array) for _, array in named_arrays([batch.inputs, self.probe.given(batch)]))
        outputs, rounding = self._outputs(batch)
        before = _sketches(entry["outputs"])
        if before and not before.keys() & outputs.keys():
            return verdicts.other_structure()
        rounding = max(rounding, entry["rounding"], input_error)
        excess = {}
        for name in sorted(before.keys() & outputs.keys()):
            # Tokens cannot be shaken. Their logits and losses have errors that do not shrink with their size.
            scale = max(before[name].norm, outputs[name].norm, 0.0 if has_real_inputs else 1.0)
            excess[name] = before[name].distance(outputs[name]) - _DEPTH_FACTOR * rounding * scale
        differing = [name for name in excess if excess[name] > 0]

        for draw in range(1, _NUM_SHAKES + 1):
            if not differing:
                break
            fresh, _ = self._read(entry["kind"], entry["ids"])  # the task may have changed the batch in place
            shaken, _ = self._outputs(self.probe.shaken(fresh or batch, rounding, draw))
            responses = {name: outputs[name].distance(shaken.get(name, outputs[name])) for name in differing}
            differing = [name for name in differing if excess[name] > _RESPONSE_FACTOR * responses[name]]
        if differing:
            name = differing[0]
            return verdicts.other_outputs(name, _relative_errors(before, outputs)[name])
        return None

    def _read(self, kind: str, ids: list[int], draw: int = 0) -> tuple[Batch | None, Sketches]:
        """Return this rank's batch, and the sketches of rank 0."""
        batches = []

        def read() -> Sketches:
            batches.append(batch := self.probe.read(kind, ids, draw))
            given = None if batch is None else self.probe.given(batch)
            return sketch_arrays(given, [*range(len(ids))], len(ids), _GIVEN_SUMS)

        given = self._agreed(read)
        return batches[0], given

    def _outputs(self, batch: Batch) -> tuple[Sketches, float]:
        """Return the sketches of the outputs, and the rounding with which they were computed."""
        pieces: list[Sketches] = []
        formats: set[str] = set()

        def compute() -> None:
            ids = batch.ids.tolist()
            with self._leaving_no_trace(batch.epoch, formats):
                for computed in self.compute(batch):
                    places = [*map(ids.index, computed.ids.tolist())]
                    arrays = self.probe.compared(computed.outputs, computed.targets)
                    pieces.append(sketch_arrays(arrays, places, len(ids), _OUTPUT_SUMS, only_real=True))

        if self.is_divided:
            compute()
        else:
            self._agreed(compute)
        outputs: Sketches = {}
        rounding = _LEAST_ROUNDING
        for pieces_of_rank, formats_of_rank in self.ranks.gather((pieces, formats)):
            rounding = max([rounding, *(_ROUNDING.get(name, 0.0) for name in formats_of_rank)])
            for piece in pieces_of_rank:
                for name, sketch in piece.items():
                    outputs[name] = outputs[name] + sketch if name in outputs else sketch
        return outputs, rounding

    def _leaving_no_trace(self, draw: int, formats: set[str]) -> ExitStack:
        """Training must not depend on when it was saved."""
        with ExitStack() as stack:
            stack.enter_context(generators_kept())
            stack.enter_context(CountedSamples(count=False))
            stack.enter_context(self.probe.kept(draw))
            if hasattr(self.module, "register_forward_hook"):
                from hpctrain.train.canary.torch_trial import canary_pass

                stack.enter_context(canary_pass(self.module, formats))
            elif is_cupy_tf32_on():
                formats.add("tf32")
            return stack.pop_all()

    def _agreed(self, work: Callable[[], T]) -> T:
        """Do this on every rank, and return the result of the first. It must not communicate."""
        result: Any = None
        reason = ""
        try:
            result = work()
        except Exception as error:  # the user's code may raise anything
            reason = str(error) if isinstance(error, HpctrainError) else f"{type(error).__name__}: {error}"
        of_ranks = self.ranks.gather((reason, None if self.ranks.rank else result))
        for reason, _ in of_ranks:
            if reason:
                raise _NotComputed(f"{reason:.300}")
        return cast(T, of_ranks[0][1])


def why_unusable(state: Mapping[str, Any]) -> str:
    """Say why the checkpoint with this state has no canary to compare with; empty if it has one."""
    entry = state.get(ENTRY)
    if entry is None:
        return "an earlier version has saved it without a canary"
    if entry.get("format") != FORMAT:
        return f"its canary has format {entry.get('format')!r}, but this version reads {FORMAT}"
    if "omitted" in entry:
        return f"it has no canary ({entry['omitted']})"
    return ""


def _sketches(entries: Mapping[str, Any]) -> Sketches:
    return {name: Sketch.from_json(entry) for name, entry in entries.items()}


def _relative_errors(before: Sketches, after: Sketches) -> dict[str, float]:
    """Arrays that only one has do not count: users add fields, such as names for predictions."""
    errors = {}
    for name, sketch in before.items():
        if name in after:
            errors[name] = sketch.distance(after[name]) / (max(sketch.norm, after[name].norm) or 1.0)
    return errors
