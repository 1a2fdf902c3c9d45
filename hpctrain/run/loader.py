"""`RunLoader`: the batches of a script, which continue where the checkpoint was written."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import cycle, islice
from typing import TYPE_CHECKING, Any

from hpctrain.base.notes import warning
from hpctrain.run.loading.batch_source import BatchSource, IndexedSource, LoadedBatch

if TYPE_CHECKING:
    from hpctrain.run.following.passes import Feed, LoaderPass
    from hpctrain.run.following.script_stack import ScriptCall
    from hpctrain.run.script_loop import ScriptLoop

_SHORTER_LIST = (
    "a batch of {size} samples has none for this rank, so its list of batches is shorter, and other ranks would wait "
    "for it in run.mean() or run.sum(): loop over the loader itself, or give it drop_last=True"
)


class RunLoader:
    """What `Run.loader` returns. A loop over it yields this rank's part of each global batch.

    `len(loader)` is the number of batches in an epoch. It raises TypeError if that number is not known.

    Attributes:
        dataset, batch_size, sampler, batch_sampler: the arguments of `Run.loader`.
        index: the number of the current batch in its epoch, from 0. Unlike the count of `enumerate`, it is also right
            after a resume.
        global_size: the number of samples in the current batch, of all ranks together.
        is_last: whether the current batch is the last of its epoch.
    """

    def __init__(self, loop: ScriptLoop, source: BatchSource, dataset: Any, batch_size: int | None) -> None:
        self._loop = loop
        self.source = replace(source, order=loop.position.order) if isinstance(source, IndexedSource) else source
        self.dataset, self.batch_size = dataset, batch_size
        self.sampler = getattr(source, "sampler", None)
        self.batch_sampler = getattr(source, "batch_sampler", None)
        self._name = loop.passes.name_loader(source.description)
        self.feed: Feed | None = None  # of the current batch
        self.index, self.global_size, self.is_last, self._is_filler = -1, 0, False, False

    @property
    def is_filler(self) -> bool:
        """Whether the current batch is a filler: a copy of another rank's sample, because none was left for this rank.

        It is never true for a table, whose arrays then have 0 rows.
        """
        self._loop.served.is_filler_handled = True
        return self._is_filler

    def __len__(self) -> int:
        if self.source.length is None:
            raise TypeError(f"the number of batches of a {type(self.dataset).__name__} is not known")
        return self.source.length

    def __iter__(self) -> Iterator[Any]:
        return self._iterate(self._loop.stack.call())

    def _iterate(self, call: ScriptCall) -> Iterator[Any]:
        loop, run = self._loop, self._loop.run
        traffic, timer = run.world.traffic, run.timer
        current = loop.begin_pass(self.source, self._name, call)
        is_alone = None  # whether the loop has done without other ranks for all batches so far
        is_exhausted = False
        try:
            with closing(self._batches(current)) as batches:
                while current.is_open and not (loop.is_over and current.has_steps):
                    timer.switch("data")
                    try:
                        batch = next(batches, None)
                    finally:
                        timer.switch("other")  # not the earlier section, which may be over if a thread reads
                    if batch is None:
                        is_exhausted = True
                        break
                    loop.passes.add_batch(current, batch)
                    feed, is_filler = current.feed, batch.is_filler
                    if is_filler and is_alone and self._leaves_out_filler(current, batch):
                        continue

                    # Give the batch to the script.
                    self.index, self.is_last = current.num_batches - 1, batch.is_last
                    self.global_size, self.feed, self._is_filler = batch.global_size, feed, is_filler
                    before, num_steps = traffic.seconds, run.num_steps
                    if loop.draws.open_pass is None:
                        loop.draws.begin_batch(current)
                    for on_batch in run.services.on_batch:
                        on_batch(batch.data, batch.num_samples)
                    loop.served.serve(feed)
                    if is_filler:
                        loop.served.is_filler_handled = False
                    yield batch.data

                    # The script asks for the next one.
                    if is_filler:
                        loop.served.check_filler(batch, feed)
                    if loop.saves.is_busy and run.num_steps != num_steps and current.feed.is_shared:
                        loop.end_batch()
                    is_alone = is_alone is not False and traffic.seconds == before
            loop.draws.end_pass(current, is_together=current.is_open and current.feed.is_shared)
        finally:
            loop.draws.end_pass(current, is_together=False)
            is_used = current.has_steps or (current.batch and current.batch.is_last)
            if hasattr(self.source, "ended") and current.is_open and is_used:
                self.source.ended = current.state
            loop.end_pass(current, is_exhausted=is_exhausted)

    def _leaves_out_filler(self, current: LoaderPass, batch: LoadedBatch) -> bool:
        """An evaluation that does not communicate adds up its own sums, in which a filler would count."""
        if current.has_steps or current.feed.window.has_queue or getattr(self.source, "is_poisson", False):
            return False
        if current.call.innermost.callee in ("list", "tuple"):
            self._loop.run.warn(warning("filler-counted", _SHORTER_LIST.format(size=batch.global_size)))
        return True

    def _batches(self, current: LoaderPass) -> Generator[LoadedBatch]:
        replica, start = self._loop.models.replica(), current.num_batches
        is_cycled = current.call.innermost.callee == "cycle"
        if is_cycled and (isinstance(self.source, IndexedSource) or hasattr(self.source, "sampler")):
            # `itertools.cycle` would repeat only the rest of a resumed pass, and without telling the run.
            with closing(self.source.batches(current.key, replica, 0, current.state)) as batches:
                yield from islice(cycle(batches), start, None)
            return
        if is_cycled:
            self._loop.note_once(
                warning(
                    "resume-not-exact",
                    "the run cannot be resumed exactly, because itertools.cycle would repeat only the rest of a "
                    "stream: use `while True: yield from loader`",
                )
            )
        yield from self.source.batches(current.key, replica, start, current.state)
