"""Says whether a pretrained job fits a GPU, and searches the settings with which it would."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import inf

from hpctrain.base.formatting import columns, count, size
from hpctrain.errors import InputError
from hpctrain.job.settings import Job
from hpctrain.pretrained.memory.torch_peak import PeakForecast

_MIXED = "training.precision=bf16_mixed"  # always proposed: the fastest attention of a GPU takes only 16 bits
_SPLIT_INPUTS = "parallel.split_block_inputs=true"
# Shares of the size with which a GPU is sold. An L40S of "48 GB" gives torch 47.7 GB, and CUDA itself needs some.
_USABLE = 0.97
_TIGHT = 0.9
_MOST_GPUS = 1024


class MemoryAdvice:
    """`job_with` returns the job with further settings. Raises subclasses of InputError."""

    def __init__(
        self, job_with: Callable[[Sequence[str]], Job], num_ranks: int, per_node: int, gpu_bytes: float
    ) -> None:
        self._job_with = job_with
        self._job = job_with(())
        self._num_ranks = num_ranks
        self._per_node = per_node
        self._gpu_bytes = gpu_bytes
        self._room = _USABLE * gpu_bytes
        self._forecasts: dict[bool, PeakForecast] = {}  # without and with LoRA

    def lines(self) -> Iterator[str]:
        """Yield the text for `hpctrain plan`."""
        job = self._job
        forecast = self._forecast(job)
        parts = forecast.peak(job, self._num_ranks, self._per_node)
        total = sum(parts.values())
        trained = forecast.model.num_parameters(only_trainable=True)
        samples = count(forecast.num_samples(job, self._num_ranks), "sample")
        unit = "pixels a side" if job.data.source == "images" else "tokens"
        yield f"{job.model.pretrained}: {forecast.model.num_parameters():,} weights, {trained:,} trained"
        yield f"{count(self._num_ranks, 'GPU')}, micro-batches of {samples} of {forecast.length:,} {unit}"
        yield "\nmemory of a rank at its peak, from the config alone"
        yield from columns([[name, size(part)] for name, part in (*parts.items(), ("total", total)) if part])
        if total <= self._room:
            yield f"\nIt fits a GPU with {size(self._gpu_bytes)}."
            if total > _TIGHT * self._gpu_bytes:
                yield "That is tight, because CUDA, NCCL and fragmentation need room too: try a few steps first."
            return
        gpu = f"a GPU with {size(self._gpu_bytes)}, of which tensors may take {size(self._room)}"
        yield f"\nTOO MUCH: it does not fit {gpu}."
        remedies = [*self._remedies()]
        yield "It would fit if you add one of these lines:" if remedies else "Try a smaller data.max_tokens or model."
        yield from remedies

    def _forecast(self, job: Job) -> PeakForecast:
        has_lora = bool(job.model.lora)
        if has_lora not in self._forecasts:
            self._forecasts[has_lora] = PeakForecast(job)
        return self._forecasts[has_lora]

    def _total(self, settings: Sequence[str], num_ranks: int) -> float:
        """The peak with these settings; infinite if they are refused, or if there is no room even without a pass."""
        try:
            job = self._job_with(settings)
            forecast = self._forecast(job)
            if sum(forecast.lasting(job, num_ranks, self._per_node).values()) > self._room:
                return inf
            return sum(forecast.peak(job, num_ranks, self._per_node).values())
        except InputError:
            return inf

    def _allows(self, settings: Sequence[str]) -> bool:
        try:
            self._job_with(settings)
        except InputError:
            return False
        return True

    def _remedies(self) -> Iterator[str]:
        """Settings that only save memory; unless they leave room to spare, also each of the larger changes."""
        ranks = self._num_ranks
        more_ranks = [ranks * 2**power for power in range(1, (_MOST_GPUS // ranks).bit_length())]
        degrees = [degree for degree in (2, 4, 8) if degree > self._job.parallel.tensor]
        tensors = [[f"parallel.tensor={degree}"] for degree in degrees if self._per_node % degree == 0]
        on_same_gpus = [(change, ranks) for change in ([], *tensors)]
        with_lora = [([*change, "model.lora.r=16"], ranks) for change, _ in on_same_gpus if not self._job.model.lora]
        on_more_gpus = [(change, number) for number in more_ranks for change, _ in on_same_gpus]
        for candidates in (on_same_gpus, with_lora, on_more_gpus):
            for change, num_ranks in candidates:
                savings = self._fewest_savings(change, num_ranks)
                if savings is None:
                    continue
                words = [*savings, *change]
                total = self._total(words, num_ranks)
                if num_ranks != ranks:
                    words.append(f"--ranks {num_ranks} --nodes {num_ranks // self._per_node}")
                is_tight = total > _TIGHT * self._gpu_bytes
                yield f"  {' '.join(words)}  # {size(total)}{', tight' if is_tight else ''}"
                if candidates is on_same_gpus and not is_tight:
                    return
                break

    def _fewest_savings(self, change: Sequence[str], num_ranks: int) -> list[str] | None:
        """Begin with all settings that save memory, and drop those that are not needed. None if all are too few."""
        training = self._job.training
        savings = ["parallel.shard=parameters", "training.checkpoint_activations=true"]
        if training.precision == "full" and training.dtype == "float32":
            savings.insert(0, _MIXED)
        most = training.batch_per_rank or training.batch_size
        splits = [[f"training.accumulate={2**power}"] for power in range(1, (most - 1).bit_length() + 1)]
        splits.insert(0, [])
        if num_ranks == 1:
            savings.remove("parallel.shard=parameters")
        if self._allows([*change, *savings, _SPLIT_INPUTS]):
            savings.append(_SPLIT_INPUTS)
        least = self._total([*change, *savings, *splits[-1]], num_ranks)
        if least > self._room:
            return None

        def fits(settings: Sequence[str]) -> bool:
            return self._total([*change, *settings], num_ranks) <= max(least, _TIGHT * self._gpu_bytes)

        savings += next(split for split in splits if fits([*savings, *split]))
        for setting in savings[::-1]:
            if setting != _MIXED and fits([other for other in savings if other != setting]):
                savings.remove(setting)
        return savings
