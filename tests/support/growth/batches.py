"""The batches of rank 0, for each kind of data and each way in, by the number of ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset, Subset

from hpctrain.data.chunks import SampleChunks
from hpctrain.data.loader import Loader
from hpctrain.data.order import hold_out
from hpctrain.layout.rank_group import ALONE
from hpctrain.pretrained.mix import CorpusMix
from hpctrain.pretrained.token_cache import Corpus, tokenised
from hpctrain.pretrained.torch_causal_records import RecordPacks, TokenRows, text_costs
from hpctrain.privacy.keystream import poisson_sample
from hpctrain.run.loading.batch_source import Replica
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.loading.source_choice import batch_source, sampler_passes
from hpctrain.services.private.torch_private_loop import PoissonSource
from hpctrain.train.tasks.token_batches import TokenBatches
from hpctrain.train.tasks.torch_task_data import task_samples
from hpctrain.train.tasks.torch_task_sampler import SamplerLoader
from hpctrain.train.tasks.torch_task_stream import task_loader
from support.growth.work import COUNTS

LOCAL_BATCH = 8
LENGTH = 2**23  # so that orders are evaluated, and not stored


def _all_reduce(values: np.ndarray, _: Any) -> np.ndarray:
    COUNTS["bytes sent"] += values.nbytes
    return values


def _gather(value: Any) -> list[Any]:
    COUNTS["gathers"] += 1
    return [value]


_WORLD = SimpleNamespace(rank=0, size=1, all_reduce=_all_reduce, comm=SimpleNamespace(gather_objects=_gather))
_PLAN = SimpleNamespace(execution_mode=SimpleNamespace(together=True, evaluators=_WORLD), axes={"data": _WORLD})


@dataclass
class Numbers:
    """A data set for jobs, and for torch."""

    held: np.ndarray | None = None
    chunks: SampleChunks | None = None

    def __len__(self) -> int:
        return LENGTH

    def __getitem__(self, index: int) -> int:
        COUNTS["samples"] += 1
        return index

    def read(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Inputs and targets."""
        COUNTS["samples"] += len(ids)
        return ids, ids


@dataclass
class Stream(IterableDataset[int]):
    """It never ends."""

    divided: bool

    def __iter__(self) -> Iterator[int]:
        return map(Numbers().__getitem__, count())


def cost_of(index: int) -> int:
    """A user's function."""
    COUNTS["cost calls"] += 1
    return 10 + index % 7


def _sample(ranks: int, step: int) -> np.ndarray:
    return poisson_sample(step.to_bytes(32), LENGTH, LOCAL_BATCH * ranks / LENGTH)


def _settings(ranks: int) -> dict[str, Any]:
    return {"batch_size": LOCAL_BATCH * ranks, "rank": 0, "size": ranks, "seed": 0, "shuffle": True}


def _pass_of(loader: Loader, ranks: int, mode: str) -> Any:
    if mode == "private":
        loader.draw = lambda epoch, index: (_sample(ranks, index), epoch)
    return loader.evaluation(loader.batch_size) if mode == "evaluation" else loader.epoch(0)


def of_job(ranks: int, mode: str, kind: str) -> Any:
    """`kind`: arrays, table, or the chunk order."""
    data = Numbers()
    if kind == "table":
        data.held = np.arange(LENGTH // ranks)
    if kind in ("lanes", "rounds"):
        data.chunks = SampleChunks(np.arange(0, LENGTH + 1, 32), LOCAL_BATCH * ranks, 0, 1, 0, 4, kind == "rounds")
    return _pass_of(Loader(data, prefetch=0, **_settings(ranks)), ranks, mode)


def of_task(ranks: int, mode: str, dataset: Any, sampler: Any = None, cost: Any = None, **options: Any) -> Any:
    """`options`: those of `TaskLoader`."""
    samples = task_samples(dataset, list, seed=0, rank=0, workers=0, prefetch=0)
    run = SimpleNamespace(world=_WORLD, note=print, may_repeat_samples=True)
    options.update(_settings(ranks), run=run, plan=_PLAN, max_steps=100, num_micro_batches=2)
    if cost is not None:
        options["costs"] = SampleCosts(cost, None)
    if sampler is None:
        return _pass_of(task_loader(samples, has_equal_parts=True, **options), ranks, mode)
    passes = sampler_passes(dataset, sampler, None, LOCAL_BATCH * ranks, seed=0, note=print)
    return _pass_of(SamplerLoader(samples, passes=passes, **options), ranks, mode)


def of_loop(ranks: int, mode: str, dataset: Any, **options: Any) -> Any:
    """`options`: those of `Run.loader`."""
    options.update(seed=0, world=_WORLD, note=print, divided=False, drop_last=False, collate=list)
    source: Any = batch_source(dataset, LOCAL_BATCH * ranks, shuffle=False if mode == "evaluation" else None, **options)
    if mode == "private":
        budget = SimpleNamespace(
            ledger=SimpleNamespace(step=0),
            sample=partial(_sample, ranks),
            seed=lambda *_: 0,
            batch_size=source.batch_size,
        )
        loop: Any = SimpleNamespace(budget=budget, begin_pass=lambda: None, begin_batch=lambda *_: None)
        source = PoissonSource(source, loop)
    return source.batches(0, Replica(0, ranks), 0, None)


class _CountedTokens(np.ndarray):
    def __getitem__(self, index: Any) -> Any:
        COUNTS["texts"] += 1
        return np.asarray(self)[index]


def corpus_of(folder: Path, num_records: int, *, has_prompts: bool = True) -> Corpus:
    """An entry of the token cache, with records of 4 to 12 tokens."""
    kinds = [np.arange(4 + number) - (number % 4 if has_prompts else 0) for number in range(9)]
    records: Any = [kinds[number] for number in np.random.default_rng(0).integers(9, size=num_records)]
    (file := folder / "texts").write_text("unread")
    corpus = tokenised(
        [file], lambda _: [records], lambda block: (block, []), key=has_prompts, cache=folder, ranks=ALONE
    )
    corpus.arrays = (corpus.arrays[0].view(_CountedTokens), *corpus.arrays[1:])
    return corpus


def text_datasets(chats: Corpus, plain: Corpus, max_tokens: int) -> dict[str, Any]:
    """The data sets that `causal_lm` makes."""
    rows: Any = TokenRows(chats, max_tokens, ALONE, packed=False)
    kept: Any = hold_out(len(rows), 0.1, 0)[0]
    records = Subset(rows, kept)
    packed, apart = TokenRows(plain, max_tokens, ALONE, packed=True), RecordPacks(records, max_tokens)
    return {"records": records, "packed": packed, "apart": apart, "mix": CorpusMix([apart, packed], [3, 1])}


def of_texts(ranks: int, mode: str, dataset: Any) -> Any:
    """With a budget of tokens, and in training with the lever "balanced"."""
    costs = SampleCosts(partial(text_costs, dataset, label_cost=0.3), None, takes_arrays=True)
    return of_task(ranks, mode, dataset, costs=costs if mode == "training" else None, tokens=TokenBatches(len, 32))


CASES: dict[str, Callable[[int], Any]] = {}
for _mode in ("training", "evaluation", "private"):
    for _kind in ("arrays", "table") if _mode == "private" else ("arrays", "table", "lanes", "rounds"):
        CASES[f"job-{_kind}-{_mode}"] = partial(of_job, mode=_mode, kind=_kind)
_OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "whole_stream": {"dataset": Stream(divided=False)},
    "divided_stream": {"dataset": Stream(divided=True)},
    "sampler": {"sampler": range(LENGTH)},
    "sampler-cost_function": {"sampler": range(LENGTH), "cost": cost_of},
    "cost_function": {"cost": cost_of},
    "cost_tensor": {"cost": torch.ones(1).expand(LENGTH)},
}
for _way, _batches in (("task", of_task), ("loop", of_loop)):
    CASES[f"{_way}-plain-private"] = partial(_batches, mode="private", dataset=Numbers())
    for _kind, _options in _OPTIONS.items():
        for _mode in ("training", "evaluation"):
            if (_way, _mode) != ("task", "evaluation") or _options.keys() <= {"dataset"}:  # as `loader_options`
                CASES[f"{_way}-{_kind}-{_mode}"] = partial(_batches, mode=_mode, **{"dataset": Numbers(), **_options})
