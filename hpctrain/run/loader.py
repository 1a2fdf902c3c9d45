"""`RunLoader`: the batches of a script, which continue where the checkpoint was written."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from hpctrain.run.loading.batch_source import BatchSource, IndexedSource

if TYPE_CHECKING:
    from hpctrain.run.script_loop import ScriptLoop


class RunLoader:
    """Yields this rank's part of each global batch; see `Run.loader`.

    Attributes:
        dataset, batch_size: as they were given.
        index: the number of the current batch in its pass, from 0. Unlike `enumerate` it is right in a continued run.
        global_size: the number of samples of all ranks in the current batch.
        is_last: whether the current batch is the last of its pass.
        is_filler: whether the current batch has only a sample of another rank, because none is left for this one.
    """

    def __init__(self, loop: ScriptLoop, source: BatchSource, dataset: Any, batch_size: int) -> None:
        self._loop = loop
        self.source = replace(source, order=loop.position.order) if isinstance(source, IndexedSource) else source
        self.dataset, self.batch_size = dataset, batch_size
        self.index, self.global_size, self.is_last, self._is_filler = -1, 0, False, False

    @property
    def is_filler(self) -> bool:
        """See the class."""
        self._loop.is_filler_handled = True
        return self._is_filler

    def __len__(self) -> int:
        if self.source.length is None:
            raise TypeError(f"the number of batches of a {type(self.dataset).__name__} is not known")
        return self.source.length

    def __iter__(self) -> Iterator[Any]:
        loop = self._loop
        traffic = loop.run.world.traffic
        current = loop.begin_pass(self.source)
        if not current.is_open:
            return
        is_alone = None  # whether the loop has done without other ranks for all batches so far
        try:
            with closing(
                self.source.batches(current.key, loop.replica(), current.num_batches, current.state)
            ) as batches:
                while not (loop.is_over and current.has_steps):
                    with loop.run.timer.section("data"):
                        batch = next(batches, None)
                    if batch is None:
                        break
                    current.advance(batch)
                    if is_alone and not batch.num_samples and not getattr(self.source, "is_poisson", False):
                        continue  # such a loop adds up its own sums, in which a filler would count
                    self.index, self.is_last = current.num_batches - 1, batch.is_last
                    self.global_size = batch.global_size
                    self._is_filler, before = not batch.num_samples, traffic.seconds
                    with loop.serving(current):
                        yield batch.data
                    is_alone = is_alone is not False and traffic.seconds == before
        finally:
            if hasattr(self.source, "ended") and (current.has_steps or (current.batch and current.batch.is_last)):
                self.source.ended = current.state
            current.is_open, current.batch, current.state = False, None, None
