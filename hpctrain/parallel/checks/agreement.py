"""Checks that all ranks train the same model, before anything is sent, and with the same options and weights later.

Each rank describes model, optimizers and settings as text. Ranks compare a hash of it, and exchange the text only if
hashes differ. The description also raises errors for what no strategy supports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import isfinite, isnan, nan
from typing import Any

import numpy as np

from hpctrain.arrays.late_read import LateRead
from hpctrain.arrays.library import dtype_name, gpu_arrays_of, namespace_of
from hpctrain.collectives.agreement import are_equal, fingerprint, moments
from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import named, ranks_by_text
from hpctrain.errors import HpctrainError, ModelError
from hpctrain.optim.options import OptionsChecksum, as_text, describe_options
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.step_hooks import StepCounter
from hpctrain.parallel.trainable import NUM_AGREEMENT_NOTES, Trainable

Description = Mapping[tuple[str, str], str]
"""By subject and property, the text after "is": ("head.weight", "shape") has "(10, 64)"."""

Fact = tuple[tuple[str, str], str]

_DRIFT = 1e-10  # square of the relative difference of weights that different processors may have computed
_MOST_SAMPLES = 1024
_MOST_SIDES = 8
_AVERAGES = 31  # more than the number of averages between two steps, so that each gets a different number
_ADVICE = {
    "shape": ". A size computed from data must be the same on all ranks",
    "random numbers": ". Call torch.manual_seed(0) on all ranks before deferred_init",
}
_RULE = "all ranks must train the same model, with the same optimizer and settings"


def agree(group: Group, describe: Callable[[], Description]) -> None:
    """Return if all ranks of the group have the same description. All ranks.

    If they differ, every rank raises the same ModelError, which names the difference and the ranks. If `describe`
    raises an error on some ranks, all ranks raise it.
    """
    own: Description | HpctrainError
    try:
        own = describe()
    except HpctrainError as error:
        own = error
    if all(group.all_equal(fingerprint(repr(own)))):
        if isinstance(own, HpctrainError):
            raise own
        return
    everybody = group.comm.gather_objects(own)
    descriptions = [its for its in everybody if not isinstance(its, HpctrainError)]
    if len(descriptions) == len(everybody):
        problem: HpctrainError = ModelError(difference(descriptions))
    else:
        first = next(its for its in everybody if isinstance(its, HpctrainError))
        ranks = [rank for rank, its in enumerate(everybody) if repr(its) == repr(first)]
        problem = type(first)(f"{named(ranks)}: {first}")
    problem.is_everywhere = True
    raise problem


def difference(descriptions: Sequence[Description]) -> str:
    """What of these, one of each rank, is not the same."""
    if all(its == descriptions[0] for its in descriptions):
        return f"{_RULE}: they have the same parameters in another order"
    return f"{_RULE}: {sides(dict(enumerate(descriptions)))}"


def sides(descriptions: Mapping[int, Description]) -> str:
    """The first difference between the descriptions: the value on each rank, and the names of further differences."""
    keys = dict.fromkeys(key for its in descriptions.values() for key in its)
    (name, kind), *others = (key for key in keys if len({its.get(key) for its in descriptions.values()}) > 1)
    saying = ranks_by_text((rank, own.get((name, kind), "not there")) for rank, own in descriptions.items())
    fewest_first = sorted(saying.items(), key=lambda side: len(side[1]))
    lines = [f"{named(ranks)}: {words}" for words, ranks in fewest_first]
    lines[0] = lines[0].replace(": ", f": {name} is ", 1)
    lines[_MOST_SIDES:] = ["..."] * (len(lines) > _MOST_SIDES)
    more = [*dict.fromkeys(other for other, _ in others if other != name)]
    also = f" (also {', '.join([*more[:3], *['...'] * (len(more) > 3)])})" if more else ""
    return f"{', '.join(lines)}{also}{_ADVICE.get(kind, '')}"


class OptionAgreement:
    """Checks that ranks that step together are in the same step, with the same options, such as learning rates.

    Each rank adds to the notes that are summed in every average anyway: 1, and the `moments` of three numbers. The
    first is the checksum of the options. The second is the number of the average: if a rank skips a backward pass, its
    next one would be combined with the previous one of the others. The third is a sum over weights, because a loop may
    change these between steps. A sum on a GPU is NaN until it has arrived, and is compared once all ranks have theirs.
    """

    num_notes = NUM_AGREEMENT_NOTES

    def __init__(self, optimizers: Sequence[Any], plan: Plan, trainable: Trainable, steps: StepCounter) -> None:
        self._optimizers = optimizers
        self._gather = plan.gradient_sync.gather
        self._steps = steps
        self._seen_weights = trainable.seen_weights
        has_one_model = plan.execution_mode.together and not plan.weight_sync.has_replicas
        has_one_copy = plan.is_plain and not plan.carries_sums  # whose changes `NodeWeights` compares in full
        are_read = has_one_model and not (plan.weight_sync.on_demand or has_one_copy)
        self._names = [name for bucket in trainable.buckets for name in bucket.names if are_read]
        self.compares_weights = bool(self._names)
        self._num_late_sums = 0  # they take turns by their own number, because steps may pass in between
        self._late_sum: LateRead | None = None
        self._sample = "", 0.0  # the name of some weights, and their sum
        self._num_averages = 0
        self._options = OptionsChecksum()

    def sample_weights(self) -> None:
        """Add up some weights, of each parameter in turn. Called before each step: the loop may have changed them."""
        if self._names and not self._late_sum:
            turn, number = divmod(self._num_late_sums or self._steps.num_steps, len(self._names))
            flat = self._seen_weights(name := self._names[number]).reshape(-1)
            stride = len(flat) // _MOST_SAMPLES + 1
            sampled = flat[turn % stride :: stride]
            if arrays := gpu_arrays_of(flat):
                with arrays.on_gpu_of(flat):
                    self._late_sum = LateRead(namespace_of(flat).linalg.norm(arrays.flat(sampled), 1))
                self._sample = name, nan
                self._num_late_sums += 1
            else:
                self._sample = name, _finite(abs(sampled).sum())

    def notes(self, has_batch: bool = True) -> tuple[float, ...]:
        """The `num_notes` numbers that this rank adds to the next average; zeros if it has no batch."""
        self._num_averages += 1
        if not has_batch:
            return (0.0,) * self.num_notes
        place = float(_AVERAGES * self._steps.num_steps + self._num_averages & 0xFFFF)
        if self._late_sum and (arrived := self._late_sum.poll()) is not None:
            self._sample = self._sample[0], _finite(arrived)
        _, total = self._sample
        return 1, *moments(self._options.of(self._optimizers), place, total)

    def check(self, total: np.ndarray) -> None:
        """Raise ModelError, on all of these ranks, if `total`, the sum of their notes, shows that they differ."""
        num_ranks, *sums = total.tolist()
        options, places, weights = sums[:2], sums[2:4], sums[4:]
        if not are_equal(num_ranks, places):  # other ranks may not be available for details
            raise ModelError(
                "ranks have made different numbers of backward passes for a step, but each pass averages "
                "gradients: if some ranks have no samples for a pass, use distribute(..., read_gradients=False, "
                "accumulate_batches=...); if they have different numbers of batches, use hpctrain.uneven(model)"
            )
        has_weights = self.compares_weights and not isnan(weights[0])
        if has_weights:
            self._late_sum = None
        if has_weights and not are_equal(num_ranks, weights, _DRIFT):
            raise ModelError(
                f'ranks have different weights "{self._sample[0]}": if the loop changes weights, make the same change '
                "on all ranks. If only one rank knows the new values, send them first: world.broadcast(tensor)"
            )
        if are_equal(num_ranks, options):
            return
        own = {
            (f"{name} of optimizer {number}" if number else name, "value"): value
            for number, optimizer in enumerate(self._optimizers)
            for name, value in describe_options(optimizer)
        }
        raise ModelError(
            f"options of the optimizer differ between ranks: {sides(self._gather(own))}. If a scheduler uses "
            'the loss, pass the mean over all ranks: world.all_reduce(loss.detach().clone(), "mean")'
        )


def _finite(total: Any) -> float:
    return number if isfinite(number := float(total)) else 0.0


def describe(model: Any, optimizers: Sequence[Any]) -> Description:
    """Description of a model and the optimizers that update it.

    Raises ModelError for a model or an optimizer of an unknown library, for tensors and optimizers that no strategy
    supports, and for an optimizer of parameters that do not belong to the model.
    """
    if is_torch(model):
        from hpctrain.parallel.adapters.torch_checks import check_optimizer, describe_module

        found = [*describe_module(model)]
    elif hasattr(model, "named_parameters") and hasattr(model, "after_backward"):
        check_optimizer, found = _check_optimizer, [*_describe_layers(model)]
    else:
        kind = type(model).__qualname__
        raise ModelError(f"cannot distribute a {kind}: pass a torch module or a model of hpctrain.nn")
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    for number, optimizer in enumerate(optimizers):
        check_optimizer(optimizer)
        found += _describe_optimizer(optimizer, f"optimizer {number}" if number else "the optimizer", names)
    return dict(found)


def describe_settings(settings: Mapping[str, Any]) -> Description:
    """Other arguments of `distribute`."""
    return {(name, "value"): as_text(value) for name, value in settings.items()}


def _describe_layers(model: Any) -> Iterator[Fact]:
    """For a model of `hpctrain.nn`."""
    for name, parameter in model.named_parameters():
        yield (name, "shape"), str(tuple(parameter.value.shape))
        yield (name, "dtype"), dtype_name(parameter.value.dtype)
    for name, array in model.named_buffers():
        yield (name, "shape"), str(getattr(array, "shape", None))


def _check_optimizer(optimizer: Any) -> None:
    if not hasattr(optimizer, "slots"):  # the kinds of state, which every optimizer of hpctrain.optim names
        raise ModelError(
            f"cannot train a model of hpctrain.nn with a {type(optimizer).__qualname__}: use an optimizer of "
            "hpctrain.optim"
        )


def _describe_optimizer(optimizer: Any, title: str, names: Mapping[int, str]) -> Iterator[Fact]:
    """`names` are those of the model's parameters, by identity."""
    yield (title, "class"), type(optimizer).__qualname__
    for option, value in describe_options(optimizer):
        yield (f"{option} of {title}", "value"), value
    for number, parameters in enumerate(_groups(optimizer)):
        for parameter in parameters:
            if id(parameter) not in names:
                shape = tuple(getattr(parameter, "value", parameter).shape)
                raise ModelError(
                    f"{title} has a parameter of shape {shape} that does not belong to the model: create the optimizer "
                    "with the parameters of the distributed model. To train other parameters too, such as weights of a "
                    "loss, put them into one module with the model"
                )
            yield (names[id(parameter)], f"group of {title}"), f"in group {number} of {title}"


def _groups(optimizer: Any) -> list[list[Any]]:
    if hasattr(optimizer, "param_groups"):
        return [group["params"] for group in optimizer.param_groups]
    return [[parameter for _, parameter in optimizer.parameters]]
