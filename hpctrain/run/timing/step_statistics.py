"""Statistics of the steps of a run: their times and samples, and the part of summary.json computed from them."""

from __future__ import annotations

import re
import resource
from collections import Counter, deque
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.text import system_text
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.run.timing.epoch_ends import EpochEnds
from hpctrain.run.timing.step_timer import SECTIONS
from hpctrain.run.usage.cpu_times import children_of

KEPT_STEPS = 1000
"""Maximum number of steps kept for each rank."""
_MOST_ROWS = 1 << 22  # maximum total number of rows, so that rank 0 needs at most some 100 MB
_MOST_STEPS = 100_000  # maximum number of steps for the median; long runs have many more
_WARM_UP_STEPS = 3


class StepStatistics:
    """Adds up the steps of this rank.

    Attributes:
        is_disturbed: whether a profiler slows the present step, which then counts only in the sums.
    """

    def __init__(self) -> None:
        self.is_disturbed = False
        self._num_steps = 0
        # seconds of the first step, which includes warm-up, and of all steps
        self._first_seconds = self._all_seconds = 0.0
        self._step_seconds: deque[float] = deque(maxlen=_MOST_STEPS)  # seconds of each step after the first
        self._section_seconds = dict.fromkeys(SECTIONS, 0.0)
        self._samples = 0
        self.tokens = 0  # of all ranks; if they do not step together, only rank 0 knows all
        self._newest: deque[Mapping[str, float]] = deque(maxlen=KEPT_STEPS)  # seconds of each section
        self._newest_samples: deque[int] = deque(maxlen=KEPT_STEPS)
        self._pauses: dict[str, dict[str, float]] = {}
        self.epoch_ends = EpochEnds(KEPT_STEPS)

    def add(self, seconds: Mapping[str, float], samples: int) -> None:
        """Add one step: the seconds of its sections, and this rank's samples."""
        of_step = sum(seconds.values())
        if not self._num_steps:
            self._first_seconds = of_step
        elif not self.is_disturbed:
            self._step_seconds.append(of_step)
        self._num_steps += 1
        self._all_seconds += of_step
        if not self.is_disturbed:
            self._newest.append(seconds)
            self._newest_samples.append(samples)
        for name, elapsed in seconds.items():
            self._section_seconds[name] += elapsed
        self._samples += samples

    def add_pause(self, kind: str, step: int, seconds: float) -> None:
        """Add one of the "evaluations" or "saves", which lie between steps. Those after the same step are one."""
        pauses = self._pauses.setdefault(kind, {"count": 0, "seconds": 0.0, "last_step": -1})
        pauses["count"] += step != pauses["last_step"]
        pauses["seconds"] += seconds
        pauses["last_step"] = step
        self.epoch_ends.pauses[kind] = self.epoch_ends.pauses.get(kind, 0.0) + seconds

    def warm_up_seconds(self, group: Group) -> float:
        """Time of the first step minus that of a median one, the largest over ranks; never below 0. All ranks.

        After only a few steps the median step may itself be slow; then the result is 0.
        """
        mine = self._first_seconds - float(np.median(self._step_seconds)) if self._step_seconds else 0.0
        return max(0.0, float(group.all_reduce(np.array([mine]), Op.MAX)[0]))

    def totals(self, group: Group) -> dict[str, Any]:
        """The part of summary.json that is computed from steps, the same on every rank. All ranks.

        `step_seconds` are those of the slowest rank in each step; `breakdown_seconds` a step's mean over ranks;
        `train_seconds` the total of all steps on the slowest rank, without the time between them, e.g. evaluations.
        """
        steps = np.array(self._step_seconds or [self._first_seconds])
        steps = steps[: min(group.comm.gather_objects(len(steps)))]  # the ranks of an unchanged script may differ
        group.all_reduce(steps, Op.MAX)
        sections = np.array([self._section_seconds[name] for name in SECTIONS]) / max(self._num_steps, 1)
        group.all_reduce(sections, Op.MEAN)
        per_rank = group.comm.gather_objects((peak_rss_bytes(), group.traffic.bytes_sent, _peak_share_bytes()))
        peaks = [rss for rss, _, _ in per_rank]
        own_pauses = {**self._pauses, "epoch_ends": self.epoch_ends.summary()}
        pauses = group.comm.gather_objects(None if group.rank else own_pauses)[0]
        samples = int(group.all_reduce(np.array([self._samples], np.int64))[0])
        seconds, tokens = group.all_reduce(np.array([self._all_seconds, self.tokens]), Op.MAX).tolist()
        return {
            "samples_per_second": samples / seconds if seconds else 0.0,
            **({"real_tokens_per_second": tokens / seconds} if tokens else {}),
            "train_seconds": seconds,
            "step_seconds": {"median": float(np.median(steps)), "p90": float(np.quantile(steps, 0.9))},
            "step_samples": self._step_samples(group),
            "breakdown_seconds": dict(zip(SECTIONS, sections.tolist(), strict=True)),
            "pauses": pauses,
            "peak_rss_bytes": peaks,
            # The shares lack those of processes outside the job, which may use the same libraries and files.
            "peak_total_bytes": max(sum(share for _, _, share in per_rank), *peaks),
            "bytes_sent": [sent for _, sent, _ in per_rank],
        }

    def _step_samples(self, group: Group) -> dict[str, Any]:
        """The samples of all ranks in the newest steps. "others" has negative indices into steps.npz. All ranks."""
        samples = np.zeros(KEPT_STEPS, np.int64)  # the ranks of an unchanged script may have made different steps
        first = KEPT_STEPS - len(self._newest_samples)
        samples[first:] = self._newest_samples
        newest = group.all_reduce(samples)[first:].tolist()
        usual = Counter(newest).most_common(1)[0][0] if newest else 0
        others = {str(row): number for row, number in enumerate(newest, -len(newest)) if number != usual}
        return {"usual": usual, "others": others}

    def gather_steps(self, group: Group) -> dict[str, np.ndarray]:
        """Seconds of the newest steps by section, float32 (steps, ranks), on rank 0; nothing on others. All ranks.

        At most `KEPT_STEPS`, fewer in very large worlds; the same number for each rank; and without the first steps,
        which are slower, if there are more.
        """
        cold = max(0, _WARM_UP_STEPS - (1 + len(self._step_seconds) - len(self._newest)))
        rows = [[seconds.get(name, 0.0) for name in SECTIONS] for seconds in self._newest]
        mine = np.array(rows, np.float32).reshape(-1, len(SECTIONS))
        mine = mine[min(cold, max(len(mine) - 1, 0)) :]
        length = min([*group.comm.gather_objects(len(mine)), max(1, _MOST_ROWS // group.size)])
        if not length:
            return {}
        ranks = b"".join(group.comm.gather_objects(mine[-length:].tobytes(), root=0))
        seconds = np.frombuffer(ranks, np.float32).reshape(-1, length, len(SECTIONS))
        return dict(zip(SECTIONS, seconds.transpose(2, 1, 0), strict=True)) if ranks else {}


def peak_rss_bytes() -> int:
    """The peak memory of this process."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def _peak_share_bytes() -> int:
    """The peak memory of this rank and its workers. A page that several processes share now is divided among them."""
    resident, share = _resident_and_share_bytes("self")
    return peak_rss_bytes() - resident + share + _share_of_descendants_bytes("self")


def _share_of_descendants_bytes(process: str) -> int:
    """A forked worker of a loader has a share of nearly all pages of its rank."""
    children = children_of(process)
    return sum(_resident_and_share_bytes(child)[1] + _share_of_descendants_bytes(child) for child in children)


def _resident_and_share_bytes(process: str) -> tuple[int, int]:
    """Rss and Pss of Linux; zeros if they are unknown."""
    rollup = system_text(Path("/proc", process, "smaps_rollup"))
    sizes = dict(re.findall(r"^(Rss|Pss):\s+(\d+) kB", rollup, re.MULTILINE))
    return 1024 * int(sizes.get("Rss", 0)), 1024 * int(sizes.get("Pss", 0))
