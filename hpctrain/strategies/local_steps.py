"""Local SGD and DiLoCo: each rank makes its own steps; then all ranks get common weights, the anchor.

    rank 0   theta ─ step ─ step ─ step ─┐ anchor - weights                  ┌─ theta' ─ step ─
                                         ├──────────── mean ── outer step ───┤
    rank 1   theta ─ step ─ step ─ step ─┘                                   └─ theta' ─ step ─

The outer gradient of a rank is anchor - weights, the sum of its updates. An outer optimizer moves the anchor by the
mean outer gradient of all ranks: with rate 1, the anchor becomes the average of the weights; it may also use Nesterov
momentum. The state of the ranks' own optimizers is not exchanged.

Bytes sent per rank: those of an all-reduce of the weights, 2 (p-1)/p of them, in each interval.

Stich 2019, "Local SGD converges fast and communicates little"; Douillard et al. 2023, "DiLoCo: distributed
low-communication training of language models", algorithm 1, which uses momentum.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.library import library_of
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Steps, run
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.route import restore, stored
from hpctrain.parallel.data.weight_partition import ReplicatedPartition
from hpctrain.parallel.memory import private
from hpctrain.parallel.state import StateArrays, load_arrays
from hpctrain.parallel.trainable import Bucket, Places
from hpctrain.strategies.averaging import (
    BackgroundCollectives,
    CompressedMean,
    GroupCollectives,
    Mean,
    PlainMean,
    with_compression_notes,
)
from hpctrain.strategies.overlapped_route import OverlappedRoute
from hpctrain.strategies.replicas import OwnGradients, Replicas
from hpctrain.strategies.sync_schedule import SyncSchedule, cut_fragments


class Anchor:
    """The common weights of all ranks after the last average; updated by plain gradient descent.

    Attributes:
        rate: learning rate of the outer step; 1: use the average.
        values: 1-D array of the library, dtype and device of the weights; zeros until `hold`.
    """

    def __init__(self, rate: float, weights: Any) -> None:
        """For these weights, whose current values do not matter yet."""
        self.rate = rate
        self.values = private(weights, len(weights))

    def hold(self, weights: Any) -> None:
        """Copy the current weights."""
        self.values[...] = weights

    def gradient(self, weights: Any) -> Any:
        """The outer gradient of a rank with these weights: a new array."""
        return self.values - weights

    def descend(self, gradient: Any) -> None:
        """Make an outer step with the mean of the outer gradients, which is overwritten."""
        gradient *= self.rate
        self.values -= gradient

    def arrays(self) -> dict[str, Any]:
        """State that later steps depend on, by name. Not copies."""
        return {"anchor": self.values}


class NesterovAnchor(Anchor):
    """An anchor that is updated with Nesterov momentum, like torch.optim.SGD(..., nesterov=True)."""

    def __init__(self, rate: float, momentum: float, weights: Any) -> None:
        super().__init__(rate, weights)
        self._momentum = momentum
        self._velocity = private(weights, len(weights))

    def hold(self, weights: Any) -> None:
        """Without velocity."""
        super().hold(weights)
        self._velocity[...] = 0

    def descend(self, gradient: Any) -> None:
        """velocity = momentum velocity + gradient; the step is rate (gradient + momentum velocity)."""
        self._velocity *= self._momentum
        self._velocity += gradient
        gradient += self._momentum * self._velocity
        super().descend(gradient)

    def arrays(self) -> dict[str, Any]:
        """Also includes the velocity."""
        return {**super().arrays(), "velocity": self._velocity}


@dataclass(frozen=True)
class AveragedPiece:
    """Weights that are averaged together.

    Attributes:
        number: of this piece.
        weights: this rank's own, a view of the bucket.
        anchor: for these weights.
        places: of the parameters in this piece.
    """

    number: int
    weights: Any
    anchor: Anchor
    places: Places


class LocalSteps(Replicas):
    """Implements `WeightSync`."""

    def __init__(self, group: Group, schedule: SyncSchedule, mean: Mean, make_anchor: Callable[[Any], Anchor]) -> None:
        """`make_anchor` creates the anchor of some weights."""
        super().__init__(group)
        self._schedule = schedule
        self._mean = mean
        self._make_anchor = make_anchor
        self._fragments: list[list[AveragedPiece]] = []
        self._is_anchored = False
        self._num_averaged = 0  # number of fragments averaged in the last step

    @property
    def _pieces(self) -> list[AveragedPiece]:
        return [piece for fragment in self._fragments for piece in fragment]

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Divide the model into fragments."""
        super().attach(buckets)
        num_pieces = 0
        for parts in cut_fragments([bucket.places for bucket in buckets], len(self._schedule.counts)):
            views = [buckets[part.bucket].weights[part.start : part.stop] for part in parts]
            self._fragments.append(
                [
                    AveragedPiece(number, view, self._make_anchor(view), part.places)
                    for number, (view, part) in enumerate(zip(views, parts, strict=True), start=num_pieces)
                ]
            )
            num_pieces += len(parts)

    def before_step(self) -> None:
        """The initial weights, the same on all ranks, are the first anchor."""
        if not self._is_anchored:
            self._is_anchored = True
            for piece in self._pieces:
                piece.anchor.hold(piece.weights)

    def start_again(self) -> None:
        """The loaded weights are the next anchor."""
        self._is_anchored = False

    def after_step(self) -> None:
        """Average the fragments that are due."""
        self._num_averaged = 0
        for fragment in self._schedule.advance():
            for piece in self._fragments[fragment]:
                self._average(piece)

    def _average(self, piece: AveragedPiece) -> None:
        """All ranks continue from the anchor."""
        gradient = piece.anchor.gradient(piece.weights)
        run(self._mean.mean(piece.number, gradient, piece.places))
        piece.anchor.descend(gradient)
        piece.weights[...] = piece.anchor.values
        self._num_averaged += 1

    def common(self) -> Sequence[slice]:
        """All weights, immediately after all of them were averaged."""
        is_averaged = self._num_averaged == len(self._pieces)
        return [slice(0, len(bucket.weights) if is_averaged else 0) for bucket in self._buckets]

    def report(self) -> dict[str, Any]:
        """Number of averages of the whole model."""
        return {"num_averages": int(self._schedule.counts[:, 1].min())}

    def state(self) -> StateArrays:
        """Anchors and their velocities, the time of the next average, and compression errors."""
        if not self._is_anchored:
            return {}
        arrays = {name: stored(array, places) for name, (array, places) in self._arrays().items()}
        return {**arrays, **{f"mean/{name}": array for name, array in self._mean.state().items()}}

    def load_state(self, state: StateArrays) -> None:
        """Raises CheckpointError if weights were divided into other fragments.

        Before the first step there is no state.
        """
        if not state:
            return
        of_mean = {name: array for name, array in state.items() if name.startswith("mean/")}
        found = {name: array for name, array in state.items() if name not in of_mean}
        arrays = self._arrays()
        buffers = {name: stored(array, places) for name, (array, places) in arrays.items()}
        load_arrays(buffers, found, "local steps", "parallel.fragments, parallel.overlap and comm.bucket_bytes")
        for name, (array, places) in arrays.items():
            restore(found[name], array, places)
        self._mean.load_state({name.removeprefix("mean/"): array for name, array in of_mean.items()})
        self._is_anchored = True

    def _arrays(self) -> dict[str, tuple[Any, Places]]:
        """Arrays that later steps depend on, of any library, each with the places of its parameters."""
        arrays = {
            f"{name}/{piece.number}": (array, piece.places)
            for piece in self._pieces
            for name, array in piece.anchor.arrays().items()
        }
        return {"schedule": (self._schedule.counts, ()), **arrays}


class ElasticSteps(LocalSteps):
    """Implements `WeightSync` with elastic averaging: ranks and a common centre move towards each other.

        x_i    <- x_i    - rho (x_i - centre)
        centre <- centre + rho mean_i (x_i - centre)

    The anchor is the centre, and its rate is rho. This is synchronous EASGD with beta = alpha = rho. The paper, section
    2, sums the differences of all p ranks (beta = p alpha), which is only stable while p rho is at most 1; their mean
    is stable for any rho up to 1, at any world size.

    Zhang, Choromanska and LeCun 2015, "Deep learning with elastic averaging SGD".
    """

    def _average(self, piece: AveragedPiece) -> None:
        gradient, weights = piece.anchor.gradient(piece.weights), piece.weights
        weights += piece.anchor.rate * gradient
        run(self._mean.mean(piece.number, gradient, piece.places))
        piece.anchor.descend(gradient)


@dataclass(frozen=True)
class PendingAverage:
    """An average that is being computed in the background.

    Attributes:
        piece: the fragment that is averaged.
        own: this rank's outer gradient.
        mean: a copy of it as a buffer of the route, which becomes the mean.
    """

    piece: AveragedPiece
    own: Any
    mean: Any


class OverlappedSteps(LocalSteps):
    """Implements `WeightSync`: averages are computed in the background during the next step.

        step t      weights x leave, as anchor - x         ──┐
        step t+1    computed meanwhile, from x to y          │ mean, in the background
                    y <- y + (theta' - x)                  <─┘ theta': the anchor that the mean has moved

    The delay is always one step, however fast the network is, so a run is bitwise repeatable. The progress of a rank in
    that step is kept: its weights differ from those of others by one step.

    Shen et al. 2019, "Faster distributed deep net training: computation and communication decoupled stochastic gradient
    descent" (CoCoD-SGD); Douillard et al. 2025, "Streaming DiLoCo with overlapping communication", which mixes theta'
    and y instead.
    """

    def __init__(
        self,
        group: Group,
        schedule: SyncSchedule,
        mean: Mean,
        make_anchor: Callable[[Any], Anchor],
        route: OverlappedRoute,
    ) -> None:
        """Like `LocalSteps`, with a `mean` that sends by this route."""
        super().__init__(group, schedule, mean, make_anchor)
        self._pending: list[PendingAverage] = []
        self._route = route

    def after_step(self) -> None:
        """Apply the average started after the last step, and start the next one that is due."""
        self._route.wait()
        for pending in self._pending:
            _apply(pending)
        self._pending = []
        super().after_step()
        if self._pending:
            self._route.start("average of weights", self._exchange())

    def start_again(self) -> None:
        """Also drops the average of the old weights."""
        super().start_again()
        self._pending = []

    def _average(self, piece: AveragedPiece) -> None:
        own = piece.anchor.gradient(piece.weights)
        self._pending.append(PendingAverage(piece, own, self._route.copy(own)))

    def _exchange(self) -> Steps[None]:
        """Runs while nothing else is sent."""
        for pending in self._pending:
            yield from self._mean.mean(pending.piece.number, pending.mean, pending.piece.places)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """The plain mean; an average in progress is applied later."""
        self._route.wait()
        with super().consensus():
            yield

    def state(self) -> StateArrays:
        """Also includes a completed average, which is applied after the next step."""
        self._route.wait()
        state = super().state()
        for pending in self._pending:
            state[f"own/{pending.piece.number}"] = stored(pending.own, pending.piece.places)
            state[f"mean_of_own/{pending.piece.number}"] = stored(pending.mean, pending.piece.places)
        return state

    def load_state(self, state: StateArrays) -> None:
        """The average that was in progress is complete."""
        averages = {name: array for name, array in state.items() if name.startswith(("own/", "mean_of_own/"))}
        super().load_state({name: array for name, array in state.items() if name not in averages})
        for piece in self._pieces:
            if f"own/{piece.number}" in averages:
                own = private(piece.weights, len(piece.weights))
                mean = self._route.copy(own)
                restore(averages[f"own/{piece.number}"], own, piece.places)
                restore(averages[f"mean_of_own/{piece.number}"], mean, piece.places)
                self._pending.append(PendingAverage(piece, own, mean))


def _apply(pending: PendingAverage) -> None:
    """y + (theta' - x), with x as anchor - own: the small difference of y and x is computed first."""
    weights, anchor, own = pending.piece.weights, pending.piece.anchor, pending.own
    own -= anchor.values
    weights += own
    if isinstance(pending.mean, np.ndarray):
        library_of(own).from_host(pending.mean, own)
    else:
        own[...] = pending.mean
    anchor.descend(own)
    weights += anchor.values


def build_local_sgd(inputs: StrategyInputs) -> Components:
    """The components of local SGD, or of its elastic variant. All ranks."""
    return _local_steps(inputs, partial(Anchor, inputs.settings.elasticity or 1.0))


def build_diloco(inputs: StrategyInputs) -> Components:
    """The components of DiLoCo. All ranks."""
    settings = inputs.settings
    return _local_steps(inputs, partial(NesterovAnchor, settings.outer_lr, settings.outer_momentum))


def _local_steps(inputs: StrategyInputs, make_anchor: Callable[[Any], Anchor]) -> Components:
    group, settings = inputs.group, inputs.settings
    route = OverlappedRoute(group, inputs.transported) if settings.overlap else None
    ranks = BackgroundCollectives(route.comm, route.transport) if route else GroupCollectives(group)
    mean = PlainMean(ranks) if settings.compression == "none" else CompressedMean(ranks, settings, inputs.seed)
    schedule = SyncSchedule(settings.sync_every, settings.sync_growth, settings.fragments)
    kind = ElasticSteps if settings.elasticity else partial(OverlappedSteps, route=route) if route else LocalSteps
    gradients = OwnGradients(group, f"{settings.strategy} (averages every {settings.sync_every} steps)")
    weights = kind(group, schedule, mean, make_anchor)
    return with_compression_notes(inputs, Components(ReplicatedPartition(), gradients, weights))
