"""Stall report: for each rank the call in which it waits, or what it does instead."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple

from hpctrain.comm.flight_log import NO_BATCH, Record, in_group, is_cut
from hpctrain.comm.rank_ranges import listed_by_rank, named
from hpctrain.resilience.rank_status import RankStatus

_SAME_ON_ALL = (
    "All ranks that divide a model must compute the same. Use weights, gradients and hooked activations on all of "
    "them, as in `norm = p.norm()` or `state = hpctrain.state_dict(model)` before `if rank == 0:`, or inside `with "
    "hpctrain.consensus(model):`"
)
_NCCL_ADVICE = "Run with NCCL_DEBUG=INFO, and test the GPUs and their network with `hpctrain doctor --gpu`"


class WaitingRank(NamedTuple):
    """A rank in a call."""

    rank: int
    call: Record
    seconds: float  # time since it entered the call


@dataclass(frozen=True)
class RanksView:
    """All ranks as seen by a listener.

    Attributes:
        statuses: last status of each rank, by rank; missing for ranks that have not sent any.
        ages: seconds since the last message of each rank, by rank.
        ended: ranks whose program has ended.
        silent_after: seconds without a message after which a rank counts as silent.
    """

    statuses: Mapping[int, RankStatus]
    ages: Mapping[int, float]
    ended: Set[int]
    silent_after: float

    def silent(self, rank: int) -> bool:
        """Whether a rank has sent no message for too long."""
        return rank not in self.ended and self.ages[rank] > self.silent_after

    def waiting(self) -> list[WaitingRank]:
        """Every open call of the ranks that send messages, the longest first."""
        found = [
            WaitingRank(rank, call, status.time - call.started + self.ages[rank])
            for rank, status in self.statuses.items()
            if rank not in self.ended and not self.silent(rank)
            for call in status.inside
        ]
        return sorted(found, key=lambda waiting: -waiting.seconds)

    def stalled(self, seconds: float) -> list[WaitingRank]:
        """The calls that have taken this long, not counting the time in which some rank waited for remote data."""
        delayed = {rank: status for rank, status in self.statuses.items() if status.delayed_until}
        if any(status.time + self.ages[rank] < status.delayed_until + seconds for rank, status in delayed.items()):
            return []
        return [waiting for waiting in self.waiting() if waiting.seconds >= seconds]

    def deadlock(self) -> tuple[WaitingRank, str] | None:
        """A call that can never end, and why; None if there may be none."""
        collectives: dict[tuple[str, int], WaitingRank] = {}
        earliest_end: dict[str, tuple[int, int]] = {}  # by group: the last call of a rank that has ended, and that rank
        for rank in self.ended & self.statuses.keys():
            for last in self.statuses[rank].last if self.statuses[rank].ended else ():
                end = last.number, rank
                earliest_end[last.group] = min(end, earliest_end.get(last.group, end))
        for waiting in self.waiting():
            call = waiting.call
            if not call.number or is_cut(call.group):
                continue
            number, rank = earliest_end.get(call.group, (call.number, 0))
            if number < call.number:
                why = f"Rank {rank} has ended before this call"
                return waiting, f"{why}. {_SAME_ON_ALL}" if self.statuses[waiting.rank].num_calls else why
            first = collectives.setdefault((call.group, call.number), waiting)
            if call.is_on_device and first.call.what != call.what:
                return first, f"Rank {waiting.rank} is in {call.what} instead: NCCL needs the same call on all ranks"
            if first.rank != waiting.rank and first.call.form != call.form and not call.is_training:
                return first, (
                    f"Rank {waiting.rank} is in {call.what} instead: all ranks must make the same call, and either all "
                    "or none its asynchronous form"
                )
        return self._circle()

    def _circle(self) -> tuple[WaitingRank, str] | None:
        """Two ranks that divide a model and wait for each other, in different groups or for a message."""
        waiting = [one for one in self.waiting() if self.statuses[one.rank].num_calls and not one.call.is_training]
        by_call = defaultdict(list)
        for one in waiting:
            by_call[one.call.collective].append(one)
        failed = [rank for rank, status in self.statuses.items() if status.failure]
        for first in waiting:
            if "recv" in first.call.name:
                for rank in (rank for rank in failed if rank in self.ended and in_group(rank, first.call.group)):
                    return first, f"Rank {rank} has ended before its message"
            own = self.statuses[first.rank]
            for calls in (calls for calls in by_call.values() if own.has_not_begun(calls[0].call)):
                for second in calls:
                    other = self.statuses[second.rank]
                    is_sender = "recv" in first.call.name and other.failure and in_group(second.rank, first.call.group)
                    if other.has_not_begun(first.call) or is_sender:
                        return min(first, second, key=lambda one: one.seconds), (
                            f"Rank {first.rank} is in {first.call.words}, and rank {second.rank} in "
                            f"{second.call.words}: they wait for each other. {_SAME_ON_ALL}"
                        )
        return None

    def waiting_for_nobody(self) -> list[int]:
        """The ranks, as far as known, that are in no call, or send no messages any more."""
        return sorted(self.statuses.keys() - self.ended - {waiting.rank for waiting in self.waiting()})

    def not_in(self, call: Record) -> list[int]:
        """The ranks of the group of `call`, as far as known, that have not entered it."""
        inside = {
            rank
            for rank, status in self.statuses.items()
            if not self.silent(rank) and any(map(call.meets, status.inside))
        }
        members = {rank for rank in self.ages if call.number and in_group(rank, call.group)}
        return sorted(members - inside)


def headline(view: RanksView, longest: WaitingRank) -> str:
    """The stall in one line."""
    cause = ""
    if longest.call.number:
        absent = view.not_in(longest.call)
        who = f"{named(absent)} {'is' if len(absent) == 1 else 'are'} not" if absent else "all its ranks are"
        cause = f", and {who} in it"
    elif others := view.waiting_for_nobody():  # for a message, the cause may be a rank at the end of a chain of waits
        cause = f", and {named(others)} {'waits' if len(others) == 1 else 'wait'} for nobody"
    words = f"rank {longest.rank} has waited for {longest.seconds:.0f} s in {longest.call.words}{cause}"
    if longest.call.is_on_device and longest.call.number and not view.not_in(longest.call):
        words += f". {_NCCL_ADVICE}"
    return ". ".join(filter(None, [words, _failures(view) or _uneven(view)]))


def device_errors(view: RanksView) -> str:
    """The asynchronous errors of NCCL in one line; empty if there are none."""
    failed = [(rank, status.device_error) for rank, status in sorted(view.statuses.items()) if status.device_error]
    return f"NCCL has failed: {listed_by_rank(failed)}. {_NCCL_ADVICE}" if failed else ""


def report_of_errors(view: RanksView) -> str:
    """The `device_errors`, and the state of every rank if one waits."""
    waiting = view.waiting()
    return "\n".join([f"hpctrain: {device_errors(view)}.", *(states(view, waiting[0].call) if waiting else [])])


def _failures(view: RanksView) -> str:
    """Exceptions that only some ranks of a divided model have had, and caught."""
    failed = [(rank, status.failure) for rank, status in sorted(view.statuses.items()) if status.failure]
    if not failed or len(failed) == len(view.ages):
        return ""
    return f"The loop has continued after an exception that not all ranks had: {listed_by_rank(failed)}"


def _uneven(view: RanksView) -> str:
    """The commonest cause of a hanging training loop, if it applies: some ranks make no more steps."""
    in_step = {waiting.rank: waiting.call.number for waiting in view.waiting() if waiting.call.is_training}
    no_batch = [waiting.rank for waiting in view.waiting() if waiting.call.name == NO_BATCH]
    done = view.ended | {waiting.rank for waiting in view.waiting()} - in_step.keys()
    if not in_step or not done:
        return ""
    if no_batch:
        out = f"{named(sorted(no_batch))} {'has' if len(no_batch) == 1 else 'have'}".capitalize()
        return (
            f"{out} no more batches, and will not call the collective of {named(sorted(done))}: "
            "a loop in hpctrain.uneven() must not contain other collectives"
        )
    left = f"{named(sorted(done))} {'has' if len(done) == 1 else 'have'}".capitalize()
    wait = f"{named(sorted(in_step))} {'waits' if len(in_step) == 1 else 'wait'}"
    step = max(in_step.values())
    if not step:  # ranks do not step together
        return f"{left} left, but {wait} for their weights: all ranks must end with `with hpctrain.consensus(model):`"
    return (
        f"{left} left the training loop, and {wait} in step {step}: ranks must make equally many steps. "
        "Give each as many batches, or put the loop into `with hpctrain.uneven(model):`"
    )


def report(view: RanksView, longest: WaitingRank) -> str:
    """The full report: the state of every rank, then the stacks; ranks with equal lines are grouped."""
    lines = [f"hpctrain: {headline(view, longest)}.", *states(view, longest.call)]
    stacks = defaultdict(list)
    for rank, status in sorted(view.statuses.items()):
        if rank not in view.ended:
            stacks[tuple(status.stack)].append(rank)
    for stack, ranks in stacks.items():
        if stack:
            lines += [f"  {named(ranks)}:", *(f"    {frame}" for frame in stack)]
    return "\n".join(lines)


def states(view: RanksView, call: Record) -> list[str]:
    """The state of every rank relative to `call`, in which a rank waits: one line for ranks in the same state."""
    by_state = defaultdict(list)
    for rank in sorted(view.ages):
        words, since = _state(view, rank, call)
        by_state[words].append((rank, since))
    lines = []
    for words, who in by_state.items():
        moments = [since for _, since in who if since]
        from_when = f", since {_clock(min(moments))}" if moments else ""
        lines.append(f"  {named(rank for rank, _ in who)}: {words}{from_when}")
    return lines


def _state(view: RanksView, rank: int, call: Record) -> tuple[str, float]:
    """The state of a rank as text, and its start time; 0: unknown."""
    status = view.statuses.get(rank)
    if rank in view.ended:
        return "ended", 0.0
    if status is None:
        return "no message so far: it is stopped, dead, or in code that holds the interpreter lock", 0.0
    if view.silent(rank):
        doing = status.inside[0].words if status.inside else status.place
        words = f"no answer: it is stopped, dead, or in code that holds the interpreter lock; last message {doing}"
        return words, status.time
    if status.inside:
        first, last = status.inside[0], status.inside[-1]
        on_gpu = f"; its GPU in {last.words}" if last.is_on_device and not first.is_on_device else ""
        return f"in {first.words}{on_gpu}", first.started
    return (f"in {status.place}; " if status.place else "") + _why_not(status, call), 0.0


def _why_not(status: RankStatus, call: Record) -> str:
    """Why a rank without open calls has not entered `call`."""
    last = status.last_of(call.group)
    if not call.number or not in_group(status.rank, call.group):
        return "in no call"
    if last is None:
        return "did not call it, nor any recent collective of that group"
    if last.number < call.number or (last.number == call.number and not last.meets(call)):
        done = f"done at {_clock(last.ended)}" if last.ended > 0 else "not waited for"
        return f"did not call it; the last that it called is {last.words}, {done}"
    return "done with it"


def _clock(moment: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(moment))
