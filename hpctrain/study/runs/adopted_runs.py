"""The runs of a study of an unchanged script: their samples, and what the user must know about them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from hpctrain.base.formatting import count, listed
from hpctrain.launch.user_script import COUNT_STEPS
from hpctrain.study.results import StudyRun
from hpctrain.study.runs.finished import FinishedRun
from hpctrain.study.runs.script_runs import WITHOUT_STEPS
from hpctrain.study.runs.study_plan import StudyPlan

FEWEST_STEPS = 4
"""The first step warms up and the second is profiled, so a mean needs two more."""
_OPTIONS = "--samples-per-rank N or --samples-per-step N (of all ranks)"
_FROM_SCRATCH = "give it arguments with which it starts from scratch"
OPENING = (
    "the script runs unchanged: it writes its own files in every run, and its batch decides between strong and weak "
    "scaling"
)
NO_SAMPLES = (
    f"the samples of a step were not found, and they tell weak from strong scaling: repeat the study's command with "
    f"{_OPTIONS}, including gradient accumulation. Completed runs are kept"
)


def too_few_steps(steps: int) -> str:
    """Why a run that has ended after so many steps cannot be timed."""
    text = (
        f"the script has ended after {count(steps, 'step')} of a torch optimizer, and a study needs {FEWEST_STEPS}. "
        f"If it resumes from the files of an earlier run, {_FROM_SCRATCH}; else raise --steps or its own limit"
    )
    if steps == 0:
        text += f". If it trains without torch, as with NumPy, {WITHOUT_STEPS}"
    return text


def adopted_columns(plan: StudyPlan, run: FinishedRun) -> dict[str, Any]:
    """The values that replace those of other scripts. Rates are of the mean step after the warm-up."""
    summary = run.summary
    batch_size = plan.samples_per_step or plan.samples_per_rank * summary["world_size"] or summary["batch_size"]
    seconds = run.step_seconds()
    assert seconds
    flops = summary.get("model_flops_per_sample")
    watts = (summary.get("energy") or {}).get("watts")
    columns = {
        "batch_size": batch_size,
        "samples_per_second": batch_size / seconds,
        "model_flops_per_second": flops and flops * summary["batch_size"] / seconds,
        "joules_per_sample": watts * seconds / batch_size if watts and batch_size else None,
    }
    if run.has_parts:
        columns |= run.breakdown()
    elif run.seconds:
        waiting = run.breakdown()["data"]
        columns |= {"data": waiting, "other": seconds - waiting}
    if summary.get("planned_steps", 0) > summary["steps"]:
        columns["training_steps"] = summary["planned_steps"]
    if run.trainer == "torch":  # its evaluations and saves lie inside steps
        columns["other_seconds"] = None
    return columns


def with_same_parts(runs: list[StudyRun]) -> list[StudyRun]:
    """If the steps of one run are not split, those of none are: their parts could not be compared."""
    if not any(run.is_adopted and run.compute is None for run in runs):
        return runs
    return [_unsplit(run) for run in runs]


def _unsplit(run: StudyRun) -> StudyRun:
    if run.step_seconds is None or run.data is None:
        return run
    return replace(run, compute=None, communication=None, waiting=None, other=run.step_seconds - run.data)


def notes_on_adopted(plan: StudyPlan, runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Where the samples come from, and what was unusual, in sentences."""
    runs = [run for run in runs if run.trainer]
    if not runs:
        return
    if plan.samples_per_step:
        yield f"A step has {count(plan.samples_per_step, 'sample')} on all ranks together, by --samples-per-step."
    elif plan.samples_per_rank:
        yield f"A step has {count(plan.samples_per_rank, 'sample')} on each rank, by --samples-per-rank."
    elif sizes := [*dict.fromkeys(_samples_in_words(run) for run in runs if run.summary["batch_size"])]:
        source = f"the batches of {runs[0].trainer}"
        if runs[0].trainer == "torch":
            source = "the first axis of the model's input"
        yield f"Samples of a step, by {source}: {listed(sizes)}. If that is wrong, repeat the command with {_OPTIONS}."
    if short := [run for run in runs if run.summary["steps"] < run.job.training.max_steps]:
        yield (
            f"In {count(len(short), 'run')} the script ended before --steps, after as few as "
            f"{min(run.summary['steps'] for run in short)}: it has reached its own limit, or resumed from its files."
        )
    uses_hpctrain = COUNT_STEPS in plan.rank_words
    if uses_hpctrain:
        yield "Steps are not split into computing, communication and waiting: for that, give the loop a hpctrain.Run."
    elif unsplit := sum(not run.has_parts for run in runs):
        yield (
            f"Steps are not split into computing, communication and waiting, because no profile was made in "
            f"{count(unsplit, 'run')}. That needs --steps of 6 or more, which all ranks reach, no other profiler in "
            "the last of them, and on GPUs the permission to profile."
        )
    if resumed := sum(bool(run.summary["earlier_steps"]) for run in runs):
        yield (
            f"In {count(resumed, 'run')} the script resumed from its own files. Step times hold, but set-up and "
            f"metrics cannot be compared, and later runs may have no steps left: {_FROM_SCRATCH}."
        )
    if uses_hpctrain:  # it needs no process group
        return
    weights = {run.summary.get("weights_without_messages") for run in runs}
    if "equal" in weights:
        yield (
            "The ranks have equal weights, but send no gradients through torch.distributed. Unless they exchange them "
            "in another way, as with Horovod, they all compute the same batch, and more ranks gain nothing."
        )
    elif not any(weights) and any(run.summary["world_size"] > 1 and not run.summary["backend"] for run in runs):
        yield (
            "The script has no process group of torch.distributed. Unless its ranks communicate in another way, each "
            "trains a model of its own, and the speed-up means nothing."
        )


def communication_of(run: FinishedRun) -> str:
    """What the ranks of an unchanged script communicate with; empty for other runs."""
    if not run.trainer:
        return ""
    backend = run.summary["backend"]
    return f"torch.distributed ({backend})" if backend else "the script's own communication"


def _samples_in_words(run: FinishedRun) -> str:
    text = f"{run.summary['batch_size']:,} on {count(run.summary['world_size'], 'rank')}"
    passes = run.summary.get("samples_of_passes", ())
    if len(passes) > 1:
        text += f" ({len(passes)} forward passes on a rank)"
    return text
