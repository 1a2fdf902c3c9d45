"""Means and rates of the newest steps, over a sliding window."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

from hpctrain.base import formatting
from hpctrain.run.reporters.metric_curves import metric_text
from hpctrain.run.reporters.reporter import EndedStep, StepRecord, is_training_loss

_MOST_FURTHER = 6  # values in a line, besides loss and accuracy


class Totals:
    """Sums over steps, updated as steps come and go, because a window may have thousands of steps."""

    def __init__(self) -> None:
        self.steps = 0
        self.samples = 0
        self.tokens = 0
        self._seconds: dict[str, float] = {}

    def add(self, record: StepRecord) -> None:
        """Add a step."""
        self.add_all([record])

    def add_all(self, steps: Sequence[StepRecord | EndedStep], times: int = 1) -> None:
        """Add steps; with `times` of -1 subtract them."""
        self.steps += times * len(steps)
        for step in steps:
            self.samples += times * step.samples
            self.tokens += times * step.tokens
            for name, seconds in step.seconds.items():
                self._seconds[name] = self._seconds.get(name, 0.0) + times * seconds

    @property
    def seconds(self) -> float:
        """Total duration of the steps."""
        return max(math.fsum(self._seconds.values()), 0.0)

    def mean_seconds(self) -> dict[str, float]:
        """Mean seconds of a step by activity."""
        return {name: max(seconds, 0.0) / self.steps for name, seconds in self._seconds.items()}

    def samples_per_second(self) -> float:
        """Samples of all ranks divided by the seconds of the steps; 0 if no time has passed."""
        return self.samples / self.seconds if self.seconds > 0 else 0.0

    def tokens_per_second(self) -> float:
        """Tokens of all ranks, without padding, divided by the seconds of the steps; 0 if no time has passed."""
        return self.tokens / self.seconds if self.seconds > 0 else 0.0

    def share(self, name: str) -> float:
        """Fraction of the time spent on `name`; 0 if no time has passed."""
        return max(self._seconds.get(name, 0.0), 0.0) / self.seconds if self.seconds > 0 else 0.0


class RecentSteps:
    """The steps of the last `seconds` of training, but at least the last `steps` steps.

    `totals` are the sums over all of them, for rates; `newest` are the last `steps`, for loss and accuracy, which
    change faster.
    """

    def __init__(self, steps: int = 10, seconds: float = 5.0) -> None:
        self.totals = Totals()
        self._steps, self._seconds = steps, seconds
        self._window: deque[StepRecord | EndedStep] = deque()

    def add(self, record: StepRecord) -> None:
        """Add a step."""
        self.add_all([record])

    def add_all(self, steps: Sequence[StepRecord | EndedStep]) -> None:
        """Add steps, and remove the oldest ones that are outside the window."""
        window, dropped = self._window, []
        window.extend(steps)
        self.totals.add_all(steps)
        seconds = self.totals.seconds
        while len(window) > self._steps:
            seconds -= math.fsum(window[0].seconds.values())
            if seconds < self._seconds:
                break
            dropped.append(window.popleft())
        self.totals.add_all(dropped, times=-1)

    @property
    def newest(self) -> list[StepRecord]:
        """The last steps, the newest at the end."""
        steps = [self._window[place] for place in range(-min(self._steps, len(self._window)), 0)]
        return [step.record if isinstance(step, EndedStep) else step for step in steps]

    def summary(self) -> str:
        """The metrics of the newest steps, speed and share of communication over the window, in one line."""
        newest, totals = self.newest, self.totals
        accuracy = mean_accuracy(newest)
        parts = [f"loss {formatting.loss(mean_loss(newest))}"] if any(record.has_loss for record in newest) else []
        if accuracy is not None:
            parts.append(f"accuracy {metric_text('accuracy', accuracy, 1):>5}")
        parts += [f"{name} {metric_text(name, mean, 1)}" for name, mean in further_means(newest).items()]
        parts += [f"epsilon {record.epsilon:.3f}" for record in newest[-1:] if record.epsilon is not None]
        if totals.tokens:
            parts.append(f"{formatting.rate(totals.tokens_per_second())} tokens/s")
        elif totals.samples or not totals.seconds:
            parts.append(f"{formatting.rate(totals.samples_per_second())} samples/s")
        else:
            parts.append(f"{formatting.rate(totals.steps / totals.seconds)} steps/s")
        if all(record.bytes_sent is not None for record in newest):  # else the communication is not seen
            parts.append(f"communication {formatting.percent(self.totals.share('communication'), 0)}")
        return "  ".join(parts)


def mean_loss(records: Sequence[StepRecord]) -> float:
    """Mean loss per sample; it is not finite if the loss of one of the steps is not."""
    return _loss_mean([(record.loss, record.samples) for record in records if record.has_loss])


def further_means(records: Sequence[StepRecord]) -> dict[str, float]:
    """The means of the first few other values, such as the terms of a loss; a step need not have all."""
    names = [*dict.fromkeys(name for record in records for name in record.more)][:_MOST_FURTHER]
    return {name: _mean_of(name, records) for name in names}


def _mean_of(name: str, records: Sequence[StepRecord]) -> float:
    steps = [(record.more[name], record.samples) for record in records if name in record.more]
    if name == "perplexity":  # the exponential of a mean loss
        return math.exp(_finite_mean([(math.log(value), samples) for value, samples in steps if value > 0]))
    return _loss_mean(steps) if is_training_loss(name) else _finite_mean(steps)


def _loss_mean(steps: Sequence[tuple[float, int]]) -> float:
    """A step without samples among others, as on a parameter server, has NaN for want of a loss."""
    losses = [value for value, samples in steps if samples] or [value for value, _ in steps]
    return _finite_mean(steps) if math.isfinite(sum(losses)) else sum(losses)


def _finite_mean(steps: Sequence[tuple[float, int]]) -> float:
    """Of values and their samples. Steps of a script without a loader have none, and count alike."""
    finite = [(value, samples or 1) for value, samples in steps if math.isfinite(value)]
    total = sum([samples for _, samples in finite])
    return math.fsum([value * samples for value, samples in finite]) / total if total else math.nan


def mean_accuracy(records: Sequence[StepRecord]) -> float | None:
    """Share of samples that were right; None for a regression."""
    counted = [(record.accuracy, record.samples) for record in records if record.accuracy is not None]
    return _finite_mean(counted) if counted else None
