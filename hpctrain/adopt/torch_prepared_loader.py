"""`ReplayedLoader`: gives a `LoaderReplay` to a loader that accelerate may have prepared."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import Any

from torch.utils.data import DataLoader

from hpctrain.adopt.torch_loader_replay import LoaderReplay, sheltered_iter


def shelter_workers(loader: Any) -> None:
    """Let the workers of a prepared loader outlive a stop request. accelerate calls `__iter__` by its name."""
    base = getattr(loader, "base_dataloader", None)
    if base is not None and base.num_workers:
        base.__iter__ = partial(sheltered_iter, base)


class ReplayedLoader:
    """Stands for the `original` in a trainer's loop, and calls `before_pass` with itself at each `iter()`."""

    def __init__(self, original: Any, note: Callable[[str], None], before_pass: Callable[[Any], None]) -> None:
        self.original = original
        self._before_pass = before_pass
        self._repeats_batch = False
        if hasattr(original, "base_dataloader"):
            shelter_workers(original)
            self.replay = LoaderReplay(_EagerLoader(original), note, reads_ahead=True)
        else:
            self.replay = LoaderReplay(original, note)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    def __len__(self) -> int:
        return len(self.original)

    def __iter__(self) -> Iterator[Any]:
        self._before_pass(self)
        batches = iter(self.replay)
        if self._repeats_batch:
            self._repeats_batch = False
            next(batches, None)
        return batches

    def resume(self, state: Mapping[str, Any], *, in_pass: bool) -> None:
        """accelerate collates a batch while it delivers the one before, so that delivery is repeated exactly."""
        self.replay.resume(state, in_pass=in_pass)
        self._repeats_batch = in_pass and self.replay.reads_ahead and state["batches"] > 0


class _EagerLoader(DataLoader[Any]):
    """A prepared loader that behaves like torch's: `iter()` starts its workers, and it has no `state_dict`."""

    def __init__(self, prepared: Any) -> None:
        vars(self).update(vars(prepared.base_dataloader))
        self._prepared = prepared
        self.follows_indices = type(prepared).__name__ == "DataLoaderShard"  # a dispatcher joins several batches
        # The replay must find the generator of the collator, which transformers wraps, and seeds at its first call.
        collator: Any = getattr(self.collate_fn, "data_collator", self.collate_fn)
        self.collate_fn = collator
        if hasattr(collator, "create_rng") and collator.seed and collator.generator is None and not self.num_workers:
            collator.create_rng()

    def __iter__(self) -> Any:
        self._prepared.set_epoch(self._prepared.iteration)
        base = vars(self._prepared.base_dataloader)
        batch_sampler = base["batch_sampler"]
        base["batch_sampler"] = self.batch_sampler  # the replay may have put in one that can skip
        try:
            batches = iter(self._prepared)
            return chain([*islice(batches, 1)], batches)
        finally:
            base["batch_sampler"] = batch_sampler
