"""Network simulator: the seconds that a message schedule takes, event by event.

`simulate` runs one step after the other, as the closed forms of `costs/collectives.py` do: a step ends when its slowest
message has arrived. An event is one array operation for any number of ranks, and repeated steps are simulated once, so
it suits large worlds: 65,536 ranks take seconds on one core, and up to a minute if routes are irregular and all
messages end at different times (`_GRAIN`).

`replay` has no common steps: a rank continues as soon as its own messages of a step are done, so messages of different
steps share links, and ranks may start at different times. It tracks every message, and suits thousands of them. Both
agree if all ranks behave alike; otherwise either may give the longer time.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from hpctrain.costs.flows import EXACT, Flows
from hpctrain.costs.message_schedules import Step
from hpctrain.costs.network import Network
from hpctrain.errors import SettingsError

_MANY = (
    10_000  # messages of a step: of more, those are one event that end within this share of the time from each other
)
_GRAIN = 0.01  # times are too long by about this fraction


@dataclass(frozen=True)
class SimulationResult:
    """Result of a simulation.

    Attributes:
        seconds: time of all steps.
        steps: number of steps.
        messages: number of messages.
        bytes_sent: bytes of all messages.
        busiest_link_bytes: bytes on the link that carried most.
    """

    seconds: float
    steps: float
    messages: float
    bytes_sent: float
    busiest_link_bytes: float


def simulate(schedule: Iterable[Step], network: Network) -> SimulationResult:
    """Simulate the steps one after the other.

    Raises SettingsError if the schedule has ranks that the network does not have.
    """
    seconds = steps = messages = bytes_sent = 0.0
    loads = np.zeros(len(network.capacity))
    for step in schedule:
        _check(step, network)
        routes, latency = network.routes(step.sources, step.dests)
        seconds += step.times * _duration(routes, latency, step.num_bytes, network)
        steps += step.times
        messages += step.times * len(step.sources)
        bytes_sent += step.times * float(step.num_bytes.sum())
        weights = np.repeat(step.times * step.num_bytes, routes.shape[1])
        loads += np.bincount(routes.ravel(), weights, minlength=len(loads))
    return SimulationResult(seconds, steps, messages, bytes_sent, float(loads[:-1].max(initial=0.0)))


def _duration(routes: np.ndarray, latency: np.ndarray, num_bytes: np.ndarray, network: Network) -> float:
    flows = Flows(routes, network.capacity, num_bytes, _GRAIN if len(routes) > _MANY else EXACT)
    flows.start(np.arange(len(routes)), latency)
    while flows.under_way:
        flows.advance()
    return flows.now


def replay(schedule: Iterable[Step], network: Network, ready: np.ndarray | None = None) -> np.ndarray:
    """The time at which each rank is done, in seconds, float64 (ranks,).

    A message starts when its source and its dest have finished their messages of earlier steps.

    Args:
        schedule: steps with a whole number of `times`.
        network: the machine.
        ready: start time of each rank in seconds, float64 (ranks,); 0 by default.

    Raises SettingsError if the schedule has ranks that the network does not have.
    """
    steps = [step for step in schedule for _ in range(round(step.times))]
    for step in steps:
        _check(step, network)
    free = np.zeros(network.num_ranks) if ready is None else ready.astype(float)
    if not steps:
        return free
    number = np.repeat(np.arange(len(steps)), [len(step.sources) for step in steps])
    sources, dests = (np.concatenate([getattr(step, end) for step in steps]) for end in ("sources", "dests"))
    routes, latency = network.routes(sources, dests)
    flows = Flows(routes, network.capacity, np.concatenate([step.num_bytes for step in steps]))
    left = np.zeros((network.num_ranks, len(steps)), np.int64)  # number of messages of each rank in each step
    np.add.at(left, (sources, number), 1)
    np.add.at(left, (dests, number), 1)
    waiting = np.ones(len(number), bool)
    while True:
        at = np.where(left.any(axis=1), (left > 0).argmax(axis=1), len(steps))  # the step that each rank is in
        begin = np.flatnonzero(waiting & (at[sources] == number) & (at[dests] == number))
        waiting[begin] = False
        senders, receivers = sources[begin], dests[begin]
        both_free = np.maximum(free[senders], free[receivers])
        flows.start(begin, both_free + latency[begin])
        if not flows.under_way:
            return free
        ended = flows.advance()
        for ends in (sources[ended], dests[ended]):
            np.subtract.at(left, (ends, number[ended]), 1)
            free[ends] = np.maximum(free[ends], flows.now)


def _check(step: Step, network: Network) -> None:
    last = int(max(step.sources.max(initial=0), step.dests.max(initial=0)))
    if last >= network.num_ranks:
        raise SettingsError(f"the schedule has a rank {last}, and the network has {network.num_ranks} ranks, from 0")
