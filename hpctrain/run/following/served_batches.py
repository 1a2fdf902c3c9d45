"""`ServedBatches`: finds the batch that a script computes with, so that a filler gets no weight."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpctrain.base.notes import warning
from hpctrain.errors import ModelError
from hpctrain.parallel.registry import distributed_models
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.following.loader_passes import LoaderPasses
from hpctrain.run.following.passes import Feed
from hpctrain.run.loading.batch_source import LoadedBatch


class ServedBatches:
    """It never communicates.

    Attributes:
        is_filler_handled: whether the script has given the current filler no weight, or has asked whether it is one.
    """

    def __init__(
        self, passes: LoaderPasses, synchronizers: Callable[[], list[Synchronizer]], warn: Callable[[str], None]
    ) -> None:
        self._passes = passes
        self._synchronizers = synchronizers
        self._warn = warn
        self.is_filler_handled = self._has_warned = False
        self._feeds: list[Feed] = []  # those that were read since the use before the last
        self._clock = -1

    def serve(self, feed: Feed) -> None:
        """The script gets the newest batch of this feed."""
        earlier = self._feeds if self._clock == self._passes.clock else ()
        self._feeds = [other for other in earlier if other is not feed and self._of_feed(other, None)]
        self._feeds.append(feed)
        self._clock = self._passes.clock
        self.tell_models()

    def check_filler(self, batch: LoadedBatch, feed: Feed) -> None:
        """The script is done with this filler: warn if it has counted it as a sample."""
        if not (self.is_filler_handled or self._has_warned or feed.window.is_wide):
            self._has_warned = True
            self._warn(
                warning(
                    "filler-counted",
                    f"a batch of {batch.global_size} samples has none for this rank, which got a filler, and the "
                    "loop has counted it as a sample: use run.mean() or run.sum(), or ask for loader.is_filler",
                )
            )

    def tell_models(self) -> None:
        """Their layers must know of a filler before the forward pass."""
        is_filler = False
        for feed in self._feeds:
            newest = feed.window.only or next(reversed(self._of_feed(feed, None)), None)
            is_filler |= newest is not None and not newest.num_samples
        for synchronizer in self._synchronizers():
            if synchronizer.has_filler != is_filler:
                synchronizer.note_filler(is_filler=is_filler)
            synchronizer.is_filler = self._is_filler

    def close(self) -> None:
        """Models outlive the run."""
        for _, synchronizer in distributed_models():
            synchronizer.note_filler(is_filler=False)
            synchronizer.is_filler = None
        self._synchronizers = list

    def _is_filler(self, inputs: Any) -> bool:
        batch = self.batch_of(inputs, None)
        return batch is not None and not batch.num_samples

    def batch_of(self, values: Any, feed: Feed | None) -> LoadedBatch | None:
        """The batch that these values are of, if any. Raises ModelError if it is not clear whether that is a filler."""
        feeds = [feed] if feed else self._feeds
        batch = (feeds[0].window.only if len(feeds) == 1 else None) or self._choose(values, feed)
        self._passes.num_uses += 1
        self._passes.clock += 1
        self.is_filler_handled = True
        return batch

    def _choose(self, values: Any, feed: Feed | None) -> LoadedBatch | None:
        """For a script that may have no batch, or several."""
        num_rows = next(iter(getattr(values, "shape", ())), None)
        by_feed = [batches for one in ([feed] if feed else self._feeds) if (batches := self._of_feed(one, num_rows))]
        if not (by_feed or feed):
            by_feed = [self._of_feed(one.feed, num_rows) for one in self._passes.open_passes[:1]]
        batches = [batch for some in by_feed for batch in some]
        batches = [batch for batch in batches if batch.num_rows == num_rows] or batches
        if not any(batch.is_filler for batch in batches):
            # Values of a batch without rows add nothing, so in doubt they are of a batch with samples.
            batches = [batch for batch in batches if batch.num_samples] or batches
        if len({not batch.num_samples for batch in batches}) < 2:
            return batches[-1] if batches else None
        if len(by_feed) > 1:
            raise ModelError(
                "the loop has batches of several loaders, and only one of them has no samples for this rank: say which "
                "one the values are of, run.mean(values, loader=loader)"
            )
        raise ModelError(
            f"the loop has read {len(batches)} batches ahead, of which only some have samples for this rank, and it is "
            "not clear which it computes: use each batch before the next is read, or give the loader drop_last=True"
        )

    def check_order_is_known(self, feed: Feed | None) -> None:
        """Raise ModelError if the script may have several batches, whose samples `cost=` has placed differently."""
        windows = [one.window for one in ([feed] if feed else self._feeds) if self._of_feed(one, None)]
        if all(window.recent[-1].places is None for window in windows):
            return
        if len(windows) > 1:
            raise ModelError(
                "the loop has batches of several loaders, and one has cost=: say which one the values are of, "
                "run.gather(values, loader=loader)"
            )
        if windows[0].size > 1:
            raise ModelError(
                f"the loop has read {windows[0].size} batches of a loader with cost=, so run.gather() cannot tell the "
                "order of the samples: remove cost=, or use each batch before the next is read"
            )

    def _of_feed(self, feed: Feed, num_rows: int | None) -> list[LoadedBatch]:
        return feed.window.candidates(num_rows, self._passes.num_uses)
