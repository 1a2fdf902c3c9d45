"""The likely cause of a difference, from the objects that differ first."""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.base.formatting import listed
from hpctrain.rehearsal.compare import RunDifference
from hpctrain.rehearsal.recording import RecordedFacts, Recording, StepId

THROUGH_HOST = (
    'the direct path between the GPUs gives wrong values here. Train with device_path="staged", run hpctrain doctor, '
    "and please report it."
)
UNSEEDED_SCRIPT = (
    "the script sets no seed, and hpctrain sets none for it: call seed_everything (Lightning), set_seed (transformers) "
    "or torch.manual_seed before the model and the data are made. Or it resumes from files of its first run."
)
OUTSIDE_OF_TRAINER = (
    "state that the trainer's checkpoint lacks, such as a counter or a generator in the module, a callback or the data "
    "set. Keep it in a buffer of the model, or in the saved state of a callback."
)
IN_FILES = (
    "the file depends on a variable that no checkpoint has, such as the best loss so far or a list of results. Or each "
    'start opens it with "w", or writes to it in code that a resumed script runs again.'
)
_OF_AXES = {
    "pipeline": (
        "loss_fn lacks a term that an earlier stage computes, a gradient hook sees only a micro-batch or a stage, or "
        "pipeline_blocks() differs from forward()"
    ),
    "tensor": "code that hpctrain does not see gets only one rank's part of a weight or an activation",
    "domain": (
        "a kernel, Variable(), a global variable or a hook gets only one rank's rows, or an autograd.Function returns "
        "no gradient"
    ),
}
_PLAIN_LOADER = "the batches do not come from run.loader(), which divides them among ranks and knows their position."


def cause_in_repeat(differences: Sequence[RunDifference]) -> str:
    """For two undisturbed runs."""
    if differences[0].kind in ("samples", "batch_size"):
        return "the data are made, split or ordered without a fixed seed. Derive every seed from run.seed."
    return (
        "a generator has no seed or one from the clock, or the script reads a file that its first run has written. "
        "Derive every seed from run.seed."
    )


def cause_in_resume(differences: Sequence[RunDifference], reference: Recording) -> str:
    """For a run that was stopped and resumed."""
    kinds = {difference.kind for difference in differences}
    if lost := [difference.name for difference in differences if difference.kind == "untracked"]:
        arguments = ", ".join(f"{name}={name}" for name in lost)
        return f"the checkpoint lacks {listed(lost)}. Add run.track({arguments})."
    if "length" in kinds:
        return "the end depends on a counter that is not tracked, or each launch opens another run, named by the time."
    if "batch_size" in kinds:
        return "the loop counts with enumerate() or a variable that starts again. Use loader.index and run.num_steps."
    if "samples" in kinds:
        return "the data set has state, or a generator, that is not tracked."
    if "rate" in kinds or any(difference.name.endswith("last_epoch") for difference in differences):
        return (
            "the schedule follows a counter that is not tracked, or it is stepped where a resumed run skips or repeats "
            "it. Step it in the inner loop, or at the end of the epoch."
        )
    if "array" not in kinds:
        return "a sum or a counter is not tracked. Keep it in a dict, and track that."
    if not reference.steps[differences[0].place].batch_size:
        return f"state is not tracked, or {_PLAIN_LOADER}"
    if any(difference.name == "loss" for difference in differences):
        return "the loss depends on a counter, a generator or a tensor that is not tracked."
    return (
        "the update depends on what no checkpoint has: gradients that are kept across run.step(), enumerate() in "
        "place of loader.index, or a counter that is not tracked."
    )


def cause_on_one_rank(differences: Sequence[RunDifference], reference: Recording) -> str:
    """For a run on one rank."""
    kinds = {difference.kind for difference in differences}
    if kinds & {"length", "batch_size"}:
        return "the batch or the data depend on the number of ranks. Give run.loader() all data and the global batch."
    if "rate" in kinds:
        return "the learning rate depends on the number of ranks, although the global batch does not."
    if "samples" in kinds:
        return (
            "the data or their seed depend on the rank: give all ranks the same data set. Or a collate function pads "
            "or draws for the samples of its rank, in a way that changes the loss."
        )
    facts = reference.facts[differences[0].place.run]
    if facts.model_axes:
        return _cause_on_mesh(facts)
    if not reference.steps[differences[0].place].batch_size:
        return f"the loss is not that of run.mean(), or {_PLAIN_LOADER}"
    if "array" not in kinds and not any(difference.name == "loss" for difference in differences):
        return "the value is computed from the samples of one rank. Use run.sum() or run.mean()."
    return (
        "the loss is a sum or a mean over the samples of one rank, or is scaled by the number of ranks: use "
        "run.mean(). Or only some ranks make an update, or a model was not passed to distribute()."
    )


def _cause_on_mesh(facts: RecordedFacts) -> str:
    sentences = [f"with parallel.{axis}, {_OF_AXES[axis]}." for axis in facts.model_axes]
    if facts.ranks > facts.ranks_of_model:
        sentences.append("a loss or a logged value is that of one replica: use run.mean().")
    pages = []
    if "pipeline" in facts.model_axes or "domain" in facts.model_axes:
        pages.append("docs/silent_errors.md#split-models")
    if "tensor" in facts.model_axes:
        pages.append("docs/tensor.md#weights-and-activations-in-your-loop")
    return f"{' Or '.join(sentences)} See {listed(pages)}"


def cause_on_other_ranks(differences: Sequence[RunDifference], of_each_rank: Sequence[str]) -> str:
    """For a run that was resumed on other ranks. `of_each_rank`: the tracked objects that differ between ranks."""
    kinds = {difference.kind for difference in differences}
    if of_each_rank:
        return (
            f"{listed(of_each_rank)} differs between the ranks, and on another number all get that of rank 0. Track "
            "values that all ranks share, such as those of run.sum() and run.mean()."
        )
    if kinds & {"length", "batch_size", "samples"}:
        return "the data, or the position in them, depend on the number of ranks. Count the samples of all ranks."
    if "rate" in kinds:
        return "the learning rate, or a counter that it follows, depends on the number of ranks."
    return (
        "a tracked value depends on the number of ranks, or a loss or a result is that of the samples of one rank: "
        "use run.sum() and run.mean()."
    )


def expected_on_one_rank(differences: Sequence[RunDifference], reference: Recording, alone: Recording) -> list[str]:
    """What the runs were seen to use, up to this step, that explains these differences."""
    place = differences[0].place
    facts = reference.facts.get(place.run, RecordedFacts())
    if facts.is_asynchronous:
        return ["asynchronous updates"]
    if facts.has_divided_stream and not (place.step == 1 and is_in_set_up(differences)):
        return ["a divided stream"]
    if is_in_set_up(differences):
        return []
    # One rank computes all layers, which rank 0 of a pipeline does not.
    # Without a loader the beginning of the first step is not seen, so the second stands for it.
    places = [at for at in alone.steps if at.run == place.run and at.step <= max(place.step, 2)]
    steps = [alone.steps[at] for at in places]
    reasons = list(facts.by_ranks)
    if any(alone.steps[at].has_drawn and not _draws_alike(at, reference, alone) for at in places):
        reasons.append("random numbers drawn by each rank")
    statistics = [name for name in steps[0].arrays if name.endswith("running_mean")]
    if any(steps[0].arrays[name] != steps[-1].arrays.get(name) for name in statistics):
        reasons.append("BatchNorm")
    return reasons


def _draws_alike(place: StepId, reference: Recording, other: Recording) -> bool:
    """Whether all ranks of both runs have drawn the same numbers in this step, as a loop does that shuffles."""
    facts = reference.facts[place.run]
    draws, other_draws = reference.draws.get(place, {}), other.draws.get(place, {})
    # A job seeds the generators for each pass, so their states after a step do not tell.
    if facts.is_job or not draws or draws.keys() != other_draws.keys():
        return False
    for name, of_ranks in draws.items():
        states = {(draw.before, draw.after) for draw in (*of_ranks, *other_draws[name])}
        if len(of_ranks) != facts.ranks or len(states) > 1:
            return False
    return True


def is_in_set_up(differences: Sequence[RunDifference]) -> bool:
    """Whether the length, the batch size or the learning rate differs, which no layer and no noise explains."""
    return any(difference.kind in ("length", "batch_size", "rate") for difference in differences)
